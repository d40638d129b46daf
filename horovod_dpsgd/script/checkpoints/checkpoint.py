"""Save and resume a script's checkpoint: the mean or each learner's own state, and the registered objects."""

import copy
import logging
import threading
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Protocol, cast

import torch
from torch import nn

from horovod_dpsgd import upgrade
from horovod_dpsgd.algorithms.base import map_state
from horovod_dpsgd.errors import DataError, MachineError
from horovod_dpsgd.job.elastic.health import survey
from horovod_dpsgd.job.elastic.learners import ElasticLearners
from horovod_dpsgd.job.elastic.lifecycle import LeftOver
from horovod_dpsgd.job.elastic.state import pack
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.signals import Asked, DeferredSignals, Minutes
from horovod_dpsgd.pytorch import timeline
from horovod_dpsgd.pytorch.state import with_versions
from horovod_dpsgd.script import schedule_free
from horovod_dpsgd.script.checkpoints.disks import GroupFolder
from horovod_dpsgd.script.checkpoints.folder import CheckpointFolder
from horovod_dpsgd.script.checkpoints.listing import PERMANENT, STOPPED_EARLY, TEMPORARY
from horovod_dpsgd.script.checkpoints.same_run import SameRun
from horovod_dpsgd.script.run import TrainingRun
from horovod_dpsgd.script.state.state_sync import DECENTRALIZED
from horovod_dpsgd.system.checkpoint_choice import Chosen
from horovod_dpsgd.system.checkpoint_files import CheckpointError

log = logging.getLogger(__name__)

WRITE_WAIT = 0.1  # seconds in each step for which a learner that got a signal waits for its disk

Save = Callable[[dict[str, Any], int], Path | None]  # a method of `CheckpointFolder`


class _ElasticRun(Protocol):
    """What `ElasticRun`, which is in a higher layer, adds for checkpoints."""

    def read_checkpoint(self, read: Callable[[], Any]) -> Any: ...

    def first_checkpoint(self) -> dict[str, Any] | None: ...


def write_once(learners: Learners, is_writer: Callable[[], bool], write: Callable[[], object]) -> bool | None:
    """Call `write` on the first learner, and on the next if that one dies in it. Collective.

    Returns False on all learners if `write` does, and None if they have no first learner, because they are the smaller
    part of the job. It communicates only through means: an elastic job completes these without its dead learners, and
    then chooses a new first learner.
    """
    for _ in range(learners.size):
        own_outcome = 0
        if is_writer():
            own_outcome = -1 if write() is False else 1
        own = torch.tensor([own_outcome, learners.has_rival_writer()], dtype=torch.float64, device="cpu")
        outcome, has_rival = learners.mean(own).tolist()
        if outcome:
            return bool(outcome > 0)
        if has_rival:  # more means would only put these learners out of step with that group
            break
    return None


class Checkpoint:
    """Resumes a script's run, and decides when and how it is saved. See `DecentralizedOptimizer.checkpointing`."""

    def __init__(
        self,
        run: TrainingRun,
        folder: Path,
        every: int,
        keep: int = 2,
        minutes: Minutes = 0,
        resume_step: int | None = None,
    ) -> None:
        if not isinstance(every, int) or every < 1:
            raise ValueError(f"every is a number of steps, 1 or more, not {every!r}")
        if not isinstance(keep, int) or keep < 0:
            raise ValueError(f"keep is a number of checkpoints, or 0 for all, not {keep!r}")
        if minutes != "auto" and not (isinstance(minutes, int | float) and minutes >= 0):
            raise ValueError(f'minutes is a number, 0 or more, or "auto", not {minutes!r}')
        if not isinstance(resume_step, int | None):
            raise ValueError(f"resume_step is the step of a checkpoint, or None, not {resume_step!r}")
        self._run = run
        self._resume_step = resume_step
        self._every = every
        self._keep = keep
        self._minutes = minutes
        self._learners = run.everyone.without_timeout()
        self._signals = DeferredSignals()
        self._path = folder.expanduser().absolute()
        self._group: GroupFolder | None = None  # None in an elastic job
        self._same_run = (
            SameRun(cast(Any, run), self._path, every) if isinstance(self._learners, ElasticLearners) else None
        )
        self._writer: threading.Thread | None = None
        self._state: dict[str, Any] | None = None  # from `_take_snapshot`, until it is written
        self._problem: str | None = None  # why this learner's last write has failed
        self._left_to_other = 0  # the batch count of the last checkpoint, if another learner was to write it
        self._saved_classes: list[str] = []
        self._final_labels: dict[str, bool] = {}  # which the checkpoint at the end of the block gets
        self._is_temporary = False  # whether only the default clock has asked for the current save
        self._checked = 0  # how many registered objects have been checked
        run.on_step = _not_entered

    @contextmanager
    def kept(self) -> Iterator[None]:
        run = self._run
        run.on_step = None
        with self._learners.inside("checkpointing()"):
            is_resumed = self._resume()
            first_step = run.step
        run.stop_at((first_step // self._every + 1) * self._every)
        self._at_start = survey(self._trained_tensors())  # infinities that belong to the model, as in a mask
        with self._signals.listening(), run.requests(self._signals) as self._asked:
            self._signals.save_every(self._minutes)
            run.on_step = self._save_if_due
            try:
                yield
            except LeftOver:
                self._finish_writing()
                self._signals.deliver()
                raise
            except SystemExit as exit_:
                # The library's own exits are of a subclass, and a signal's handler runs after a save
                if type(exit_) is SystemExit and not exit_.code and exit_ is not self._signals.handler_exit:
                    raise RuntimeError("the script has exited inside checkpointing(): use break to end it") from exit_
                raise
            finally:
                run.on_step = None
                self._finish_writing()
            if is_resumed and run.step == first_step and run.is_first:
                log.warning(
                    "nothing was trained: %s holds a run that has ended. A new run needs its own folder",
                    self._folder.path,
                )
            # A repeated command may train on from an early stop. The length of a loop of the script's own is unknown
            if run.step < run.progress.last_step:
                self._final_labels = {PERMANENT: True, STOPPED_EARLY: True}
            elif not run.progress.last_step:
                self._final_labels = {PERMANENT: True}
            self._is_temporary = False
            run.require_confirmation()
            if not self._is_saved_already(first_step):
                self._save_final()
        self._signals.received.update(*self._learners.gather_local(self._signals.received))
        self._signals.deliver()

    def _is_saved_already(self, first_step: int) -> bool:
        """Return whether a fixed group still has the mean that it has loaded, and so changes no disk. Collective."""
        if self._group is None or not self._group.has_loaded_mean:
            return False
        return all(self._learners.gather(self._run.step == first_step))

    def _save_final(self) -> None:
        """Raise MachineError if the mean cannot be saved, but only after all other disks have it. Collective."""
        run = self._run
        with run.saving(is_final=True), timeline.section("saving"):
            is_saved = self._save()
        if is_saved is not False:
            run.note_final_save(has_writer=bool(is_saved))
        if is_saved is None:
            return
        problem = ""
        if not is_saved:
            reason = self._problem or "see the warning of the first learner"
            problem = f"the final checkpoint could not be saved in {self._folder.path}: {reason}"
        if self._group:
            problem = self._learners.first_problem(self._learners.gather(problem))
        if problem:
            raise MachineError(problem)

    def _read(self) -> Any:
        """Prove the folder, and return this rank's state from the newest checkpoint, or None. Collective."""
        run = self._run
        learners = self._learners
        learner = run.replica.counterparts.rank
        is_elastic = isinstance(learners, ElasticLearners)
        job = cast(ElasticLearners, learners).leader.options.job if is_elastic else learners.broadcast(uuid.uuid4().hex)
        self._folder = CheckpointFolder(self._path, job, learner, run.min_learners, self._keep)
        self._folder.outdated = run.final_checkpoints  # the script itself has gone on from them

        def read_own() -> Any:
            self._folder.prove()
            state = self._folder.load(run.progress.batches, self._resume_step)
            return _with_rewinds(state, self._folder.chosen)

        if is_elastic:
            return cast(_ElasticRun, run).read_checkpoint(read_own)
        self._group = GroupFolder(self._folder, learners, learner, learners.rank == 0 or run.local_checkpoints)
        state = self._group.load(run.progress.batches, self._resume_step)
        return _with_rewinds(state, self._group.chosen)

    def _resume(self) -> bool:
        """Return whether a checkpoint was loaded. Collective."""
        run = self._run
        state = self._read()
        state = state and upgrade.checkpoint(state, str(self._path))  # only now is it this rank's own
        if state and self._group and self._regroup_for(state):  # each of the new learners may have a file of its own
            del state
            return self._resume()
        self._saved_classes = state["registered_classes"] if state else []
        self._check_registered()
        if state:
            self._load(state)
        run.participant.state_sync.name_run()
        chosen = (self._group or self._folder).chosen
        if chosen and chosen.abandoned:  # only now, when nothing can refuse the checkpoint any more
            (self._group or self._folder).set_aside_abandoned(chosen)
        if state:
            self._report(state)
        return bool(state)

    def _load(self, state: dict[str, Any]) -> None:
        saved = state["optimizer"][DECENTRALIZED]
        saved["progress"]["rewinds"] = state["rewinds"]
        if self._same_run:
            self._same_run.before_loading(saved)
        self._run.load_checkpoint(state)
        if self._same_run:
            self._same_run.check()

    def _report(self, state: dict[str, Any]) -> None:
        """Say so if the script may not expect to continue from this checkpoint."""
        run = self._run
        step = state["step"]
        lines = []
        if self._resume_step not in (None, step):
            lines.append(f"has gone back to step {self._resume_step} before, so it resumes from step {step}")
        if state.get(STOPPED_EARLY):
            lines.append(f"had ended early, at step {step}. That checkpoint stays, but the run now trains on")
        if lines and run.step == step and run.is_first:
            log.warning("the run in %s %s. A new run needs its own folder", self._path, ", and ".join(lines))

    def _regroup_for(self, state: dict[str, Any]) -> bool:
        """Take the options of a checkpoint, and return whether they have formed other learners. Collective."""
        participant = self._run.participant
        before = participant.replica
        participant.take_options_of_first(participant.state_sync.options_of(state["optimizer"][DECENTRALIZED]))
        return participant.replica is not before

    def _check_registered(self) -> None:
        """Raise now what would otherwise end the run at its first save, or load a state into the wrong object."""
        pack(self._run.registered_states())
        own = self._registered_classes()
        saved = self._saved_classes
        # A class that only one side has may have been renamed
        if any(mine != its and (mine in saved or its in own) for mine, its in zip(own, saved, strict=False)):
            raise DataError(f"register_state() was given {own}, but the checkpoint has {saved}: keep the order")
        self._checked = len(own)

    def _save_if_due(self, last: int, step: int) -> None:
        if len(self._run.registered) > self._checked:
            self._check_registered()
        if self._left_to_other and self._run.is_first:  # the other one may have died in writing
            self._signals.wants_save |= not self._folder.has_checkpoint(self._left_to_other)
            self._left_to_other = 0
        run = self._run
        if self._same_run:
            self._same_run.check()
        is_periodic = step // self._every > last // self._every
        self._is_temporary = False
        has_saved = run.is_local_save_due(self._signals)
        if has_saved:
            self._save_locally()
        self._deliver_if_written()
        asked = self._asked(last, step)
        run.stop_at((step // self._every + 1) * self._every)
        if not (asked or is_periodic):
            return
        if self._same_run:
            self._same_run.note_save()
        is_requested = is_periodic or self._signals.wants_save or asked is Asked.END
        self._is_temporary = self._minutes == "auto" and not is_requested
        with self._signals.saving(), timeline.section("saving"):
            is_local = run.local_checkpoints
            if not is_local:
                with run.saving_mean():
                    has_writer = self._save(in_background=not asked) is not None
                # If two learners cannot reach each other, all may have different means, of which none has a writer
                is_local = not has_writer and run.can_save()
            if is_local and not has_saved:
                self._save_locally()
            if asked:
                self._finish_writing()
        if asked:
            # The first rank that ends makes a launcher kill the others.
            self._learners.fixed_group.without_timeout().barrier()
            self._signals.deliver(must_end=asked is Asked.END)

    def _deliver_if_written(self) -> None:
        """Let a signal take effect after its local checkpoint. Training goes on until then, so no partner waits."""
        if self._signals.seen and not self._run.awaits_mean:
            if self._writer:
                self._writer.join(WRITE_WAIT)
            if not any(self._learners.gather_local(self._writer is not None and self._writer.is_alive())):
                self._signals.deliver()

    def _save_locally(self) -> None:
        """Start to write this learner's own state. In an elastic job that involves no other learner."""
        self._run.algorithm.take_averages()
        if not self._run.can_save():
            self._fail(self._run.step, "this learner's weights are broken or outdated")
            return
        with schedule_free.evaluating(self._run.algorithm.optimizer):
            if self._take_snapshot(self._run.own_checkpoint):
                self._start_writing(self._folder.save_local, in_background=True)

    def _save(self, in_background: bool = False) -> bool | None:
        """Save the mean on every disk, since any of them may be lost. Collective.

        Returns False if this rank knows of a failure, which it does not in the background, and None without a writer.
        """
        run = self._run
        self._finish_writing()  # which frees its memory, and lets the mean replace all local files
        with run.averaged(*self._modules()):
            # After a partition the counts differ. All take the largest, so that no later save seems to be older
            everyone = self._learners.gather_living([run.progress.batches, self._is_temporary]).values()
            run.progress.batches = round(max(batches for batches, _ in everyone))
            self._is_temporary = all(is_temporary for _, is_temporary in everyone)  # a signal may reach only one
            if self._group is None:
                return self._write_elastic(in_background)
            if self._take_snapshot(partial(run.checkpoint, self._group.is_writer)):
                return self._start_writing(self._folder.save, in_background)
            return True

    def _write_elastic(self, in_background: bool) -> bool | None:
        """Write the mean, and return what `write_once` does. Learners come and go, so each save finds its writers."""
        run = self._run
        learners = cast(ElasticLearners, self._learners)

        def write() -> bool:
            if self._is_finite:
                self._claim()
            return self._start_writing(self._folder.save, in_background)

        self._left_to_other = run.progress.batches
        is_saved = write_once(learners, partial(self._take_snapshot, cast(_ElasticRun, run).first_checkpoint), write)
        if is_saved and run.can_save():
            is_writer = learners.leader.call(lambda _: bool(self._left_to_other) and self._claim())
            if is_writer and self._take_snapshot(run.own_checkpoint):
                write()
        return is_saved

    def _claim(self) -> bool:
        """Return whether no learner that shares this folder has begun to write the current mean."""
        try:
            return self._folder.claim(self._run.progress.batches)
        except OSError as error:
            return self._fail(self._run.step, str(error))

    def _take_snapshot(self, copy_state: Callable[[], dict[str, Any] | None]) -> bool:
        """Return whether this process is to write. Collective."""
        self._finish_writing()  # or copies of the state would pile up behind a slow disk
        self._state = copy_state()
        is_finite = self._state is None and not self._run.replica.is_sharded
        is_finite = is_finite or survey(self._trained_tensors()).is_as_finite_as(self._at_start)
        self._is_finite = all(self._learners.gather_local(is_finite))
        return self._state is not None

    def _start_writing(self, save: Save, in_background: bool) -> bool:
        state = self._state
        self._state = None
        self._left_to_other = 0
        if not (state and self._is_finite):
            return self._fail(self._run.step, "the model is not finite")
        write = partial(self._write, save, self._labelled(state), self._run.progress.batches)
        if not in_background:
            return write()
        self._writer = threading.Thread(target=write, name="horovod_dpsgd-checkpoint")
        self._writer.start()
        return True

    def _finish_writing(self) -> None:
        if self._writer is not None:
            self._writer.join()

    def _labelled(self, state: dict[str, Any]) -> dict[str, Any]:
        """Return the contents of the file, which later steps do not modify."""
        optimizer = state["optimizer"]  # its tensors are copies, but not those inside tuples or other objects
        optimizer["state"] = map_state(lambda x: x if torch.is_tensor(x) else copy.deepcopy(x), optimizer["state"])
        model = getattr(self._run.replica, "sharded_model", self._run.algorithm.model)
        about = {"step": self._run.step, "model": with_versions(optimizer[DECENTRALIZED]["model"], model)}
        about |= self._final_labels
        about |= {upgrade.OF_FIXED_GROUP: True} if self._group else {}
        about |= {TEMPORARY: True} if self._is_temporary else {}
        return about | state | {"registered_classes": self._registered_classes()}

    def _write(self, save: Save, state: dict[str, Any], batches: int) -> bool:
        try:
            path = save(state, batches)
            if path:
                self._run.note_checkpoint(path, state["step"])
            if path and PERMANENT in state:
                self._run.final_checkpoints.add(path)
        except (CheckpointError, OSError) as error:  # a full disk must not end a run that can be saved later
            return self._fail(state["step"], str(error))
        return True

    def _fail(self, step: int, problem: str) -> bool:
        hosts = self._learners.hosts
        place = f" on {hosts[self._learners.rank]}" if self._group and len(set(hosts)) > 1 else ""
        log.warning("step %d is not saved%s: %s", step, place, problem)
        self._problem = problem
        return False

    def _trained_tensors(self) -> list[torch.Tensor]:
        algorithm = self._run.algorithm
        registered = nn.ModuleList(self._modules())
        return [*algorithm.exchanged(), *algorithm.model.buffers(), *registered.parameters()]

    def _modules(self) -> list[nn.Module]:
        return [thing for thing in self._run.registered if isinstance(thing, nn.Module)]

    def _registered_classes(self) -> list[str]:
        return [type(thing).__name__ for thing in self._run.registered]


def _with_rewinds(state: Any, chosen: Chosen | None) -> Any:
    """Add the steps to which the run has gone back, with that of this start."""
    return state | {"rewinds": chosen.rewinds} if state and chosen else None


def _not_entered(_last: int, _step: int) -> None:
    raise RuntimeError("nothing would be saved: put the training loop inside `with optimizer.checkpointing(...):`")
