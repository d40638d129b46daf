"""The coordinators of a fixed group, as horovodrun, mpirun and torchrun start it.

Learners take batches in lockstep, or each at its own pace. Either way every part of every global batch is trained on
once, and all learners meet after each interval.
"""

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import cached_property, partial
from typing import Any, cast

from horovod_dpsgd.algorithms.base import copy_state
from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.gossip.async_pairs.counter import SharedCounter
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.seeds import seed_everything, seed_for
from horovod_dpsgd.job.signals import Asked, Pace, Requests, Rounds
from horovod_dpsgd.pytorch import timeline
from horovod_dpsgd.system.checkpoint_files import CheckpointError, write_state
from horovod_dpsgd.system.processes import is_launched
from horovod_dpsgd.training import link_choice
from horovod_dpsgd.training.config import topology_choice
from horovod_dpsgd.training.config.from_recipe import make_algorithm, members
from horovod_dpsgd.training.coordinators.base import Coordinator, Due, Interrupted, Interval, StepBatches
from horovod_dpsgd.training.evaluation import Heldout, own_are_averaged
from horovod_dpsgd.training.migrate import files as migrate
from horovod_dpsgd.training.result import counted, measurements_of, staleness
from horovod_dpsgd.training.run_state import RunState
from horovod_dpsgd.training.storage import frozen_base, run_folder
from horovod_dpsgd.training.storage.checkpoints import checkpoint, learner_tensors
from horovod_dpsgd.training.storage.checkpoints.failures import Failures
from horovod_dpsgd.training.storage.checkpoints.manifest import Lineage, Manifest, folder_of
from horovod_dpsgd.training.storage.checkpoints.search import Found
from horovod_dpsgd.training.storage.export import model_folder
from horovod_dpsgd.training.storage.run_log import RESULT, RunFiles
from horovod_dpsgd.training.task import Part

SYNC_SECONDS = 30.0  # the longest time that asynchronous learners train between two synchronizations


class FixedCoordinator(Coordinator):
    """All that does not depend on who takes which batch. An interval ends by setting `state.step` and `_request`."""

    def __init__(self, state: RunState, resume_from: Found | None, requests: Requests) -> None:
        super().__init__(state)
        recipe = self.recipe
        learners = self.learners
        topology_choice.settle(recipe, state.model, learners.node_of)
        self.must_fit_to_link = topology_choice.depends_on_link(recipe, learners)
        if not self.must_fit_to_link:
            topology_choice.conclude(recipe, learners)
        self._make_algorithm()
        if isinstance(self.algorithm, Decentralized):
            self.network_in_use = self.algorithm.find_network()
        self.network = self.algorithm.network(self.network)
        seed_everything(seed_for("learner", recipe.seed, learners.rank))  # dropout, augmentation
        self._requests = requests
        self._request = Asked.NOTHING
        self._must_write_base = recipe.save_frozen
        resumed = resume_from.manifest if resume_from else None
        self._last_good = resumed.folder if resumed else None
        self._checkpoint_step = resumed.step if resumed else None  # of the last save, even if that has failed
        self._final_error: CheckpointError | None = None  # it ends the job when each disk has got what it can take
        self._lacks_model = False  # whether this rank's disk has failed to save the final mean
        self._lineage = resumed.lineage if resumed else learners.broadcast(Lineage.new())
        if resume_from is not None:
            self._resume(resume_from)
        self._logged = state.step  # up to which the mean losses are logged
        state.disks.by_keepers(self._open_log)

    def _open_log(self) -> None:
        state = self.state
        # Before the log stores the recipe: a migrated run has nothing else to find its samples by
        run_folder.write_data_record(state.folder, self.task)
        if self.is_first:
            state.open_log()
        else:
            state.log = RunFiles(state.folder, self.recipe, state.step)

    def _make_algorithm(self) -> None:
        self.algorithm = make_algorithm(self.recipe, self.task.samples, self.state.model, self.learners)
        self.optimizer = self.algorithm.optimizer

    @contextmanager
    def running(self) -> Iterator[None]:
        self._requests.save_every(self.recipe.checkpoint_minutes)
        yield

    def close(self) -> None:
        self.algorithm.close()

    # Batches and steps

    def _end_of_interval(self) -> int:
        """Return the next step after which something is logged, evaluated or saved."""
        recipe = self.recipe
        step = self.state.step
        end = self.state.total_steps
        for every in (recipe.log_every, recipe.eval_every, recipe.checkpoint_every):
            if every:
                next_multiple = (step // every + 1) * every
                end = min(end, next_multiple)
        return end

    def end_interval(self) -> Due:
        with self.state.measured.waiting():
            self.algorithm.settle()  # afterwards all learners have finished their steps
        # Log before a checkpoint, so that a run that resumes from it has nothing left to log
        logs = self._is_due(self.recipe.log_every) or self.state.is_at_end or self._is_save_due()
        return Due(log=logs, evaluation=self._is_due(self.recipe.eval_every))

    def _is_due(self, every: int) -> bool:
        return bool(every) and self.state.step % every == 0

    def fit_to_link(self, step_seconds: float, is_warmed_up: bool) -> None:
        link_choice.fit(self.state, cast(DPSGD, self.algorithm), step_seconds, is_warmed_up)
        self.must_fit_to_link = False

    def begin_step(self) -> None:
        self.algorithm.begin_step()

    def micro_batch(self, is_last: bool) -> AbstractContextManager[None]:
        return self.algorithm.micro_batch(is_last)

    def last_backward(self) -> AbstractContextManager[None]:
        if isinstance(self.algorithm, Decentralized):
            return self.algorithm.replica.last_backward()
        return super().last_backward()

    def end_step(self) -> None:
        self.algorithm.end_step()

    # Reductions

    def take_losses(self) -> tuple[Sequence[int], list[float], dict[str, float]]:
        state = self.state
        steps = range(self._logged, state.step)
        self._logged = state.step
        sums, times = state.measured.take_losses(steps.start, steps.stop)
        with state.measured.waiting():  # a learner that ran ahead waits here, and not in a step
            losses = self.learners.mean(sums).tolist()  # a step has one part for each rank
        if self.algorithm.staleness is not None:
            state.log.histogram(state.step, "staleness", staleness(self.algorithm))
        return steps, self.learners.broadcast(losses), times  # MPI need not give all the same bits

    def has_diverged(self) -> bool:
        return self.state.divergence.diverged  # all have seen the same losses

    def averaged(self) -> AbstractContextManager[None]:
        return self.algorithm.averaged()

    def final_measurements(self, heldout: Heldout) -> dict[str, Any]:
        by_learner = self._evaluate_own(heldout) if self.recipe.eval_own else None
        return measurements_of(self.state, self.algorithm, by_learner)

    def _evaluate_own(self, averaged: Heldout) -> list[Heldout]:
        """Evaluate the learners' own models, unless they are the averaged one."""
        if own_are_averaged(self.algorithm):
            return [averaged] * self.learners.size
        return self.learners.gather(self._evaluate_alone())

    # Storage

    def _is_save_due(self) -> bool:
        return self._is_scheduled() or bool(self._request)

    def _is_scheduled(self) -> bool:
        return self._is_due(self.recipe.checkpoint_every) or (self.state.is_at_end and self.recipe.checkpoint_at_end)

    def save_if_due(self) -> None:
        state = self.state
        if not self._is_save_due():
            return
        start = time.monotonic()
        with state.log.aside("saving a checkpoint"), self._requests.saving(), timeline.section("saving"):
            is_saved = self._try_to_save()
        self._requests.saved()
        if is_saved and not state.is_at_end:
            state.log.say(f"checkpoint after step {state.step} (saved in {time.monotonic() - start:.1f} s)")
            # Only one rank may have received a signal. One that came during the save needs no second checkpoint
            for name in filter(None, self.learners.gather(self._requests.by_signal)):
                raise Interrupted(name)

    def _try_to_save(self) -> bool:
        """Return whether every disk has saved a checkpoint. A failure ends the job only if no other save follows."""
        try:
            self._save()
        except CheckpointError as error:
            if self.state.is_at_end and self._is_scheduled():
                self._final_error = error
            elif self._request is Asked.END:
                raise
            else:
                self.state.log.say(f"warning: step {self.state.step} is not saved, but training continues: {error}")
            return False
        return True

    def _save(self) -> None:
        state = self.state
        learners = self.learners.without_timeout()
        state.best.wait()  # a run that resumes from here does not repeat the evaluation
        saved = self._leave_out_common({"algorithm": self._algorithm_state(), **state.state_dict()})
        is_by_default = self.recipe.checkpoint_minutes == "auto" and not self._is_scheduled()
        is_temporary = is_by_default and any(learners.gather(self._requests.is_overdue()))
        self._checkpoint_step = state.step
        planned = replace(self._manifest(), is_temporary=is_temporary, members=members(self.recipe, learners.node_of))
        checkpoint.save(
            planned,
            saved,
            state.disks,
            keep=self.recipe.keep,
            last_good=self._last_good,
            write_shards=self._shard_writer(),
        )
        self._last_good = planned.folder

    def _manifest(self) -> Manifest:
        """Return the manifest of a checkpoint of this step, without its files."""
        state = self.state
        folder = folder_of(state.folder / "checkpoints", state.step)
        data = self.task.known_by() or {}
        return Manifest(folder, state.step, self.learners.size, data=data, lineage=self._lineage)

    def _write_on_each_disk(self, what: str, write: Callable[[], object]) -> list[int]:
        """Call `write` once for each disk, and return the ranks of those that have failed. Collective.

        A failure is a warning. At the end of the run, one of the first disk, where the user looks, fails the job.
        """
        failures = Failures(self.state.disks)
        failures.attempt_by_keepers(write)
        if 0 in failures.ranks and self.state.is_at_end:
            self._final_error = self._final_error or failures.error()
        if failures.ranks:
            self.state.log.say(f"warning: {what} is not saved: {failures.error()}")
        return failures.ranks

    def _leave_out_common(self, saved: dict[str, Any]) -> dict[str, Any]:
        """Return this rank's state without the tensors that the first rank of this learner writes."""
        if self._ranks_of_learner is None:
            return saved
        return learner_tensors.leave_out(saved, self._ranks_of_learner)

    @cached_property
    def _ranks_of_learner(self) -> Learners | None:
        """This learner's ranks on this disk, or None if no learner has several with a whole model. Collective."""
        ranks_by_learner = members(self.recipe, self.learners.node_of)
        if self.recipe.shard_model or len(ranks_by_learner) == self.learners.size:
            return None
        (own,) = (ranks for ranks in ranks_by_learner if self.learners.rank in ranks)
        return self.learners.without_timeout().among([rank for rank in own if rank in self.state.disks.own_ranks])

    def keep_final_mean(self) -> None:
        state = self.state
        if self._checkpoint_step != state.step:
            return
        if self.recipe.shard_model:
            self._lacks_model = self._final_error is not None
            return

        def make_mean() -> dict[str, Any]:
            mean = {"model": state.model.state_dict()}
            frozen_base.leave_out(mean, model_folder.base_weights(state.folder, state.model))
            return dict(copy_state(mean))

        save_mean = partial(checkpoint.save_mean, self._manifest(), make_mean)
        failed = self._write_on_each_disk("the final model", save_mean)
        self._lacks_model = self.learners.rank in failed

    def _algorithm_state(self) -> dict[str, Any]:
        """Return the algorithm's state for this rank's file of a checkpoint, without LoRA's frozen base."""
        state = self.state
        names = self.learners.without_timeout().by_first(partial(model_folder.base_weights, state.folder, state.model))
        self.algorithm.uncopied_keys = names
        saved = self.algorithm.state_dict()
        base = frozen_base.leave_out(saved, names)
        if base and self._must_write_base:
            write = partial(write_state, state.folder / frozen_base.FILE, base)
            self._must_write_base = bool(self._write_on_each_disk("the frozen base", write))
        return saved

    def _shard_writer(self) -> checkpoint.ShardWriter | None:
        """Return the function that writes what a checkpoint holds beside the ranks' own files."""
        return None

    def _resume(self, found: Found) -> None:
        manifest = found.manifest
        state = self.state
        learners = self.learners
        state.check_resume(str(manifest.folder), manifest.step, manifest.data)
        if found.fits(members(self.recipe, learners.node_of)):
            saved = checkpoint.load(manifest, learners)
        else:
            saved = self._read_mean(found)
            self._lineage = learners.broadcast(Lineage.new(manifest.lineage.run))
            saved["algorithm"]["step"] = manifest.step  # asynchronous learners have saved different steps
            seed_everything(seed_for("learner", self.recipe.seed, learners.rank, manifest.step))
            self.resume_remark = f", from the mean model of {counted(len(found.ranks_in_job()), 'rank')}"
        state.load_state_dict(migrate.run_state(saved))
        if self.must_fit_to_link:  # loading would send a message, whose size suited the last link
            cast(DPSGD, self.algorithm).exchange.postpone()
        self._load_algorithm(saved["algorithm"], manifest)
        state.step = manifest.step

    def _read_mean(self, found: Found) -> dict[str, Any]:
        """Return the state to resume from if the checkpoint was saved by other ranks than the job has now."""
        may_be_slow = self.must_fit_to_link or not isinstance(self.recipe.compression, str)
        spares_the_link = self.learners.nodes > 1 and may_be_slow
        return checkpoint.load_mean(found, self.learners, on_each_host=spares_the_link)

    def _load_algorithm(self, saved: dict[str, Any], manifest: Manifest) -> None:
        """Load the result of `_algorithm_state`."""
        self.learners.without_timeout().all_or_none(partial(frozen_base.restore, saved, self.state.model), "resuming")
        self.algorithm.load_state_dict(saved)

    def write_result(self, result: dict[str, Any]) -> None:
        def write() -> None:
            if not self._lacks_model:  # other programs take a result for the sign that the model is there
                self.state.log.end(RESULT, result)

        self._write_on_each_disk("the result", write)
        if self._final_error:
            raise self._final_error

    # The job

    @property
    def is_first(self) -> bool:
        return self.learners.rank == 0

    def describe_job(self) -> str:
        if self.learners.size == 1:
            return "1 learner"
        ranks_by_learner = members(self.recipe, self.learners.node_of)
        who = counted(len(ranks_by_learner), "learner")
        if len(ranks_by_learner[0]) > 1:
            who += f" of {len(ranks_by_learner[0])} ranks"
        return f"{who} on {counted(self.learners.nodes, 'host')}"

    def how_to_stop(self) -> str:
        if not (is_launched() and self.learners.group.uses_mpi):
            return super().how_to_stop()
        return (
            f"`kill -USR2 {os.getpid()}` on {self.learners.hosts[self.learners.rank]} saves a checkpoint and stops. "
            "At Ctrl-C, mpirun and horovodrun may kill the job first: it then resumes from its last checkpoint"
        )


class LockstepCoordinator(FixedCoordinator):
    """Every rank takes its own part of every global batch."""

    @contextmanager
    def running(self) -> Iterator[None]:
        self._rounds = Rounds(self.learners, self._requests, is_prompt=True)
        try:
            with super().running():
                yield
        except Interrupted, CheckpointError:  # unlike other exceptions, they are raised on all ranks
            self._rounds.close()
            raise
        self._rounds.close()

    def intervals(self) -> Iterator[Interval]:
        state = self.state
        batches = self._batches(Part(step, self.learners.rank) for step in range(state.step, state.total_steps))
        while not state.is_at_end:
            yield self._interval(batches)

    def _interval(self, batches: Iterator[StepBatches]) -> Interval:
        state = self.state
        end = self._end_of_interval()
        self._request = Asked.NOTHING
        while state.step < end and not self._request:
            state.measured.begin_step()
            yield next(batches)  # not earlier: drawing it may change the random state that a checkpoint holds
            state.step += 1
            with state.measured.waiting():
                self._request = self._rounds.asked(state.step)


class CounterCoordinator(FixedCoordinator):
    """Every learner takes the next part of a global batch that nobody has taken, so a slow one takes fewer."""

    def __init__(self, state: RunState, resume_from: Found | None, requests: Requests) -> None:
        super().__init__(state, resume_from, requests)
        self._first_step = state.step
        self._counter = SharedCounter(self.learners, (state.step + 1) * self.learners.size)
        self._next: StepBatches | None = None  # a batch that this learner has taken for a later interval

    def close(self) -> None:
        super().close()
        self._counter.free()

    def intervals(self) -> Iterator[Interval]:
        batches = self._batches(self._unclaimed_parts())
        pace = Pace(SYNC_SECONDS)
        while not self.state.is_at_end:
            yield self._interval(batches, pace)

    def _unclaimed_parts(self) -> Iterator[Part]:
        part = Part(self._first_step, self.learners.rank)  # by rank, so that a job's start does not depend on timing
        while part.step < self.state.total_steps:
            yield part
            part = Part(*divmod(self._counter.take(), self.learners.size))

    def _interval(self, batches: Iterator[StepBatches], pace: Pace) -> Interval:
        state = self.state
        end = min(self._end_of_interval(), state.step + pace.steps)
        while True:
            state.measured.begin_step()
            self._next = self._next or next(batches, None)
            if self._next is None or self._next[0] >= end:  # the others have reached the end too, or soon will
                break
            yield self._next
            self._next = None
        with state.measured.waiting():
            message = self._requests.take(), pace.microseconds(end - state.step)
            self._request, slowest = map(max, zip(*self.learners.gather(message), strict=True))
        pace.adapt(slowest)
        state.step = end
