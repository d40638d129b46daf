"""A learner's part in an elastic job. The step itself is that of a fixed group.

All ranks of a learner run this code together. What depends on other learners is decided inside `Leader.call`.
"""

import logging
import math
import os
import time
import weakref
import zlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import fields
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Any, cast

import torch
from torch.utils.data import DistributedSampler

from horovod_dpsgd.algorithms.adaptable import is_of_pytorch
from horovod_dpsgd.algorithms.base import map_state
from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.errors import DataError, MachineError, ModelError
from horovod_dpsgd.job.codes import BYTES_PER_WEIGHT
from horovod_dpsgd.job.elastic.health import Survey, survey
from horovod_dpsgd.job.elastic.learners import ElasticLearners, refuse
from horovod_dpsgd.job.elastic.mean import traffic
from horovod_dpsgd.job.elastic.membership import Membership
from horovod_dpsgd.job.elastic.options import ranks_per_learner
from horovod_dpsgd.job.elastic.peer import Stage, WeightState
from horovod_dpsgd.job.elastic.records import HAS_TRAINED
from horovod_dpsgd.job.elastic.state import check_packable
from horovod_dpsgd.job.elastic.timeouts import ALLOWANCE, STALE, Tolerances
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.signals import Asked, DeferredSignals
from horovod_dpsgd.parameters import checksum
from horovod_dpsgd.pytorch import dtensor, samplers
from horovod_dpsgd.script import mean
from horovod_dpsgd.script.elastic import rank_states, trained_parameters
from horovod_dpsgd.script.elastic.final_model import FinalModel
from horovod_dpsgd.script.elastic.joining import PROGRESS, WEIGHTS, WHOLE, Joining, is_ahead
from horovod_dpsgd.script.elastic.schedules import has_unregistered_scheduler
from horovod_dpsgd.script.run import TrainingRun, stateful
from horovod_dpsgd.script.state import registered
from horovod_dpsgd.script.state.state_sync import DECENTRALIZED
from horovod_dpsgd.script.step.participant import Participant
from horovod_dpsgd.system import processes
from horovod_dpsgd.topology import Matching

log = logging.getLogger(__name__)

# Optimizers whose state a new learner can build from a few gradients, during which it leaves its weights alone
REBUILDABLE = (torch.optim.Adam, torch.optim.AdamW, torch.optim.SGD)
IDLE_UPDATES = 5
MEAN_STEPS = 3  # a leaving learner asks for a mean only if it takes at most this many steps
NOTICE = 2  # steps of a learner from its signal to the checkpoint: a partner may have begun the next step already
RELEASE_EVERY = 64  # steps between two releases of the host memory that handovers and saves have used


class Repair(Enum):
    """What a learner has to do before a step."""

    FALL_BACK = auto()  # it has diverged, and no learner has good weights
    FETCH_STATE = auto()
    CATCH_UP = auto()
    REFRESH_WEIGHTS = auto()


class ElasticRun(TrainingRun):
    """Connects a script to an elastic job: it gives and loads the states that `Joining` moves, and agrees on saves.

    _membership: None on a follower.
    """

    algorithm: Decentralized
    exists = False
    _repair_of_outdated = Repair.CATCH_UP

    def __init__(self, participant: Participant, everyone: Learners) -> None:
        super().__init__(participant, everyone)
        ElasticRun.exists = True
        self._leader = leader = cast(ElasticLearners, everyone).leader
        self._ranks = leader.ranks
        self._membership = leader.membership if leader.ranks.is_leader else None
        self._ranks.stall_timeout = everyone.stall_timeout
        is_plain = is_of_pytorch(self.replica.script_optimizer)  # other optimizers may hold weights in their state
        self._joining = Joining(weakref.proxy(self), leader, WEIGHTS if is_plain else WHOLE)
        self._stale = self._joining.stale
        self._local_saves: int | None = None  # the requests for them that this learner has followed
        self._followed_at = -math.inf  # the step of the last of them
        self._mean_seconds = math.inf  # of the last mean of the weights
        self._lag = self.algorithm.topology.local_steps  # steps behind the job that a learner makes up by itself
        self._required: dict[str, Any] = {}  # see `require_equal`
        self._of_model = _model_layout(self.algorithm)
        self._weights_taken: int | None = None  # their checksum, from taking them over until the first step
        folder = Path(os.getcwd())
        self._final_model = FinalModel(participant, leader, folder)
        if self._membership:
            self._membership.lifecycle.write_model = self._final_model.write
            done = leader.options.done
            self._membership.lifecycle.parts.folders |= {folder, done.parent} if done else {folder}
            self._membership.network.stall_timeout = everyone.stall_timeout
            self._membership.network.monitor.local_steps = self._lag
            self._membership.network.tolerances = Tolerances.of(self._lag)

    @property
    def step(self) -> int:
        self._enter()
        return self.algorithm.step

    @property
    def is_first(self) -> bool:
        self._enter()
        return self._leader.is_first()

    @contextmanager
    def averaged(self, *others: mean.Weights) -> Iterator[None]:
        self._enter()
        with self.everyone.inside("averaged()"):
            self.check_weights()
        if self._membership:
            self._membership.lifecycle.has_good_mean = True  # until one of the block's means has no good member
        start = time.monotonic()
        with self._averaged(others), self.busy():
            self._mean_seconds = time.monotonic() - start
            try:
                yield
            except SystemExit as exit_:  # `exit(1)` bypasses `sys.exit`, and must not pass for a finished save
                if self._membership:
                    self._membership.lifecycle.note_exit(exit_.code)
                raise
            if self._membership:
                self._final_model.note_mean()

    def _averaged(self, others: tuple[mean.Weights, ...]) -> AbstractContextManager[None]:
        return super().averaged(*others)

    def busy(self) -> AbstractContextManager[None]:
        """Inside the block the others wait for this learner without a limit, as long as its process lives."""
        return self._membership.network.busy() if self._membership else nullcontext()

    def require_fixed_group(self, what: str, instead: str) -> None:
        refuse(what, instead)

    # States

    def register(self, thing: Any) -> None:
        if not isinstance(thing, torch.nn.Module) and registered.has_shards(stateful(thing).state_dict()):
            raise TypeError(f"a {type(thing).__name__} with sharded tensors cannot be registered: use an nn.Module")
        super().register(thing)

    def state_for_script(self) -> dict[str, Any]:
        """Any learner may load any state, so a rank's shards of the weights must not be in it."""
        return self.replica.script_optimizer.state_dict() if self.replica.is_sharded else super().state_for_script()

    def load_from_script(self, state: dict[str, Any]) -> None:
        if self.replica.is_sharded and registered.has_shards(state):
            self.replica.script_optimizer.load_state_dict(state)
            return
        are_complete = self.everyone.gather_local(DECENTRALIZED in (state or ()))
        if are_complete[0] and not all(are_complete):  # up to version 0.3 only a leader's state had weights and step
            state = self._ranks.share(lambda: state)
        self.load_optimizer(self.replica.own_state(state))

    def load_optimizer(self, state: dict[str, Any], is_for_all: bool = False) -> None:
        """After joining, keep the job's step, unless the script loads a later checkpoint before its first step."""
        stage = self._leader.stage
        saved = state.get(DECENTRALIZED)
        if stage == Stage.STARTING or saved is None:
            super().load_optimizer(state)
            return
        job = {"step": self.algorithm.step, "progress": self.progress.state_dict()}
        margin = self._stale if stage == Stage.JOINING else 0
        if self.progress.own_steps == 0 and is_ahead(saved["step"], saved["progress"]["batches"], job, margin):
            super().load_optimizer(state)
            self.start_from_own()
            self._joining.resume_job()
            self._note_step()
        else:
            super().load_optimizer(state | {DECENTRALIZED: saved | job})

    # Checkpoints

    @property
    def min_learners(self) -> int:
        return self._leader.options.min_learners

    def can_save(self) -> bool:
        return self.check_weights() == WeightState.GOOD and self._leader.stage == Stage.TRAINING

    def saving(self, is_final: bool = False) -> AbstractContextManager[None]:
        return self._membership.network.saving(is_final) if self._membership else nullcontext()

    def require_confirmation(self) -> None:
        self._leader.call(lambda membership: membership.lifecycle.require_confirmation())

    def note_final_save(self, has_writer: bool) -> None:
        if self._membership and self._leader.stage == Stage.TRAINING:
            self._membership.lifecycle.writer.note_final_save(has_writer)

    def first_checkpoint(self) -> dict[str, Any] | None:
        """Return `own_checkpoint` on the first learner."""
        return self.own_checkpoint() if self._leader.call(lambda membership: membership.lifecycle.is_first()) else None

    def own_checkpoint(self) -> dict[str, Any] | None:
        """By default it keeps a frozen base, since users may load all of its "model"."""
        combine = partial(rank_states.combined, ranks=self._ranks)
        return self._checkpoint(self._ranks.is_leader, not self.omits_frozen, combine)

    def note_folder(self, folder: Path) -> None:
        self._final_model.has_checkpoints = True
        if self._membership:
            self._membership.lifecycle.parts.folders.add(folder.expanduser().absolute())

    def read_checkpoint(self, read: Callable[[], Any]) -> Any:
        """Return this rank's part of what `read` returns on the leader. `Joining` finds the newest of all learners."""
        state = self._ranks.share(read)
        return state and rank_states.own(state, self._ranks)

    def note_checkpoint(self, path: Path, step: int) -> None:
        network = self._leader.membership.network
        network.note(checkpoint={"step": step, "path": str(path), "host": network.status.host, "time": time.time()})
        network.events.write("saved", network.status, step=step, path=str(path))

    def is_local_save_due(self, signals: DeferredSignals) -> bool:
        """A signal to any rank of this learner counts for all of them."""

        def decide(membership: Membership, by_rank: list[Any]) -> tuple[bool, bool, set[Any]]:
            network = membership.network
            awaits_mean = self.awaits_mean
            received = set().union(*by_rank)
            signals.received |= received
            followed = network.status.local_saves if self._local_saves is None else self._local_saves
            is_new = bool(received - signals.seen)
            if is_new:
                # Learners that have saved their own states may be gone. A mean without them would replace their files
                have_others_saved = network.status.local_saves > followed or self.step - self._followed_at <= STALE
                is_mean_wanted = not signals.ending() or (not have_others_saved and self._is_mean_quick(membership))
                awaits_mean = is_mean_wanted and not self.local_checkpoints
                if not awaits_mean:  # all save, or a resume could find only this learner's weights
                    network.announce(local_saves=max(network.status.local_saves, followed + 1))
                    membership.probes.flush(network.training().values())
            self._local_saves = network.status.local_saves
            if self._local_saves > followed:
                self._followed_at = self.step
            return self._local_saves > followed or (is_new and bool(network.training())), awaits_mean, received

        is_due, self.awaits_mean, signals.seen = self._leader.gather(set(signals.received), decide)
        signals.received |= signals.seen
        return is_due

    def _is_mean_quick(self, membership: Membership) -> bool:
        peers = membership.network.training().values()
        part = self.algorithm.part
        nbytes = self._ranks.size * (BYTES_PER_WEIGHT * part.numel if self.algorithm.codes_means else part.nbytes)
        nbytes = traffic(nbytes, len(peers) + 1)
        return self._mean_seconds < ALLOWANCE or membership.probes.would_arrive(nbytes, peers, MEAN_STEPS)

    @contextmanager
    def requests(self, signals: DeferredSignals) -> Iterator[Callable[[int, int], Asked]]:
        """Call `is_local_save_due` before the function, in each step."""
        if self._membership:
            self._membership.lifecycle.signals = signals

        def asked(last: int, step: int) -> Asked:
            wants_save = self.awaits_mean or ((signals.wants_save or signals.is_overdue()) and not signals.received)
            is_due = self._leader.call(lambda membership: self._is_save_due(membership, last, step, wants_save))
            self.awaits_mean &= not is_due
            return Asked.SAVE if is_due else Asked.NOTHING

        yield asked

    def requested_saves(self, signals: DeferredSignals, last: int, step: int) -> tuple[bool, bool]:
        """Return whether signals ask for a checkpoint of the mean, and whether for a local one.

        A framework that writes its own checkpoints calls it after each step, which has led from `last` to `step`.
        """
        is_local = self.is_local_save_due(signals) and not self.awaits_mean
        with self.requests(signals) as asked:
            return bool(asked(last, step)), is_local

    def _is_save_due(self, membership: Membership, last: int, step: int, wants_save: bool) -> bool:
        """A learner that gets a signal announces a step. One that learns of it too late is left out of that mean."""
        network = membership.network
        named = [network.status.save_at, *(peer.status.save_at for peer in network.training().values())]
        soonest = min((at for at in named if at > last), default=None)
        if wants_save and named[0] <= last:
            network.announce(save_at=soonest or step + NOTICE)
        return soonest is not None and soonest <= step

    # Around each step

    def prepare_step(self) -> bool:
        self.begin_training()
        keeps_weights = not self._enter()
        if self.progress.own_steps == 0:
            self._check_registered()
            _check_sampler(self._leader.options.places)
        keeps_weights &= super().prepare_step()
        # A new learner's script may have loaded its old checkpoint over the weights that it got from the job
        taken = self._weights_taken
        self._weights_taken = None
        has_loaded = taken is not None and taken != checksum(self.algorithm.parameters.parameters)
        repair = self._leader.gather(has_loaded, self._choose_repair)
        if repair is Repair.REFRESH_WEIGHTS:
            keeps_weights &= self._joining.refresh()
        elif repair in (Repair.FETCH_STATE, Repair.CATCH_UP):
            needs_state = repair is Repair.FETCH_STATE
            keeps_weights &= self._joining.catch_up(needs_state, not needs_state and self._has_trained_apart())
            self._has_jumped = True  # it is too late for a checkpoint at this step
            self.participant.state_sync.positions.note_jump(self.algorithm.step)  # a signal may still ask for one
        if repair and self._leader.call(Membership.fall_back):
            self._keep_own_weights()
        return keeps_weights

    def _choose_repair(self, membership: Membership, have_loaded: list[bool]) -> Repair | None:
        network = membership.network
        membership.check_place()
        membership.lifecycle.check()
        if membership.follow_better_run():
            return Repair.FETCH_STATE
        if network.status.has_diverged:
            return Repair.FETCH_STATE if membership.wait_for_donors() else Repair.FALL_BACK
        if any(have_loaded) or membership.is_superseded():
            membership.health.note_outdated(self.algorithm.step)
            return Repair.FETCH_STATE
        if network.status.stage == Stage.JOINING or self._is_behind(membership):
            return Repair.CATCH_UP
        return None if network.status.has_good_weights else self._repair_of_outdated

    def _is_behind(self, membership: Membership) -> bool:
        return membership.is_behind(self._lag)

    def _keep_own_weights(self) -> None:
        """Call it when `Membership.fall_back` has allowed that."""
        self._accept_weights()

    def begin_step(self) -> None:
        super().begin_step()
        self._joining.hand_over(lambda membership: membership.begin_step(self.algorithm.step))

    def end_step(self) -> None:
        super().end_step()
        self._final_model.note_step()
        if self._membership:
            self._membership.network.note(step=self.algorithm.step, trained=self.progress.batches)
            if self.progress.own_steps == 1:
                self._membership.network.record.set(HAS_TRAINED)
        self._note_step()
        if self.progress.own_steps % RELEASE_EVERY == 1 and self.algorithm.parameters.device.type != "cpu":
            processes.release_free_memory()

    def _note_step(self) -> None:
        if self._membership:
            self._membership.lifecycle.note_step()

    def _judge_health(self, method: Callable[[Membership], Callable[[Survey, Survey], object]]) -> None:
        """Call a method of `Health` with the weights and the buffers of all ranks."""
        self.replica.refresh()
        self.replica.read()
        own = survey(self.algorithm.part.parameters), survey(self.algorithm.model.buffers())

        def judge(membership: Membership, by_rank: list[tuple[Survey, Survey]]) -> None:
            weights, buffers = map(Survey.of_all, zip(*by_rank, strict=True))
            method(membership)(weights, buffers)

        self._leader.gather(own, judge)

    def check_weights(self) -> int:
        """Return the `WeightState` of this learner. Call it before its weights are used outside an exchange."""
        self._judge_health(lambda membership: membership.health.check)
        return self._leader.call(lambda membership: membership.network.status.weights)

    def _accept_weights(self) -> None:
        self._judge_health(lambda membership: membership.health.accept)

    # Joining

    def _enter(self) -> bool:
        """Join the job on first use, after the script's own resume. Returns whether the weights were replaced."""
        if self._leader.stage != Stage.STARTING:
            return False
        with self.everyone.inside("the first use of steps_taken, epochs() or is_first"):
            self.replica.refresh()
            keeps_own = self._joining.enter()
            if self._leader.stage == Stage.JOINING:
                self._weights_taken = checksum(self.algorithm.parameters.parameters)
            self._note_entered()
        return not keeps_own

    def _note_entered(self) -> None:
        self._note_step()

    def _has_trained_apart(self) -> bool:
        """See `Joining.catch_up`."""
        return False

    def start_from_own(self) -> None:
        """Take what the script has loaded for the state of this learner."""
        self.participant.sync_initial_state()
        self._accept_weights()
        self._weights_taken = None
        if self._membership:
            self._membership.network.note(trained=self.progress.batches)

    def has_other_base(self) -> bool:
        """Return whether the frozen weights differ from those that the loaded state was trained with."""
        return self.participant.state_sync.saved_weights.has_other_base

    def summary(self) -> dict[str, Any]:
        """Return what a new learner needs to know to decide whether it takes this learner's state."""
        summary = {"step": self.algorithm.step, "progress": self.progress.state_dict(), "layout": self._layout}
        return summary | {"options": self.participant.choice.record()}

    @property
    def _layout(self) -> dict[str, Any]:
        """The settings that must match on all learners."""
        return self._of_model | _option_layout(self.algorithm) | self._required

    def state_part(self, part: str, is_reduced: bool) -> dict[str, Any]:
        """Return a part of this rank's state, without copying it.

        Args:
            is_reduced: Leave out what can be rebuilt.
        """
        groups = self.algorithm.optimizer.param_groups
        state = {
            "step": self.algorithm.step,
            "progress": self.progress.state_dict(),
            "groups": [{key: value for key, value in group.items() if key != "params"} for group in groups],
            "trained": trained_parameters.describe(self.participant),
            **self.registered_states(),
        }
        if part == WEIGHTS:
            state["weights"] = map_state(dtensor.local, self.algorithm.parameters.named())
            state["own"] = self._without_estimates(self._own_state())
        elif part == WHOLE:
            state["optimizer"] = optimizer = self.optimizer_state(with_base=True)
            if is_reduced and self.codable(part):
                del self._without_estimates(optimizer[DECENTRALIZED])["fingerprint"]
                state["idle_updates"] = IDLE_UPDATES if optimizer["state"] else 0
                optimizer["state"] = {}
        return state

    def codable(self, part: str) -> list[torch.Tensor]:
        """Return the tensors of a reduced part that may be rounded: those that are averaged anyway."""
        if part == PROGRESS or (part == WHOLE and type(self.replica.script_optimizer) not in REBUILDABLE):
            return []
        modules = [thing for thing in self.registered if isinstance(thing, torch.nn.Module)]
        return [*self.algorithm.parameters.parameters, *mean.modules_and_tensors(modules)[1]]

    def _without_estimates(self, state: dict[str, Any]) -> dict[str, Any]:
        """Remove from the algorithm's state what a learner measures anew within a few steps."""
        state.pop("rescaling", None)
        for key in ("published", "movement", "extrapolation"):
            state.get(self.replica.state_key or "", state).pop(key, None)
        return state

    def _own_state(self) -> dict[str, Any]:
        """Return the algorithm's state without what would be outdated once the weights are replaced."""
        state = self.algorithm.own_state()
        for key in ("published", "movement"):
            state.get(self.replica.state_key or "", state).pop(key, None)
        return state

    def require_equal(self, values: dict[str, Any]) -> None:
        """Refuse to join a job that has another value under one of these names. Call it before the first step."""
        self._required |= values

    def check_layout(self, summary: dict[str, Any]) -> None:
        """Take the job's options where the script has named none. Raises ModelError if they or the model differ."""
        self.participant.take_options(self.participant.choice.resumed(summary["options"], has_as_many_ranks=True))
        for what, own in self._layout.items():
            its = summary["layout"].get(what, own)
            if its != own:
                values = {"model": "", "memory format": " (channels_last)"}.get(what, f": {own!r} instead of {its!r}")
                raise ModelError(f"the {what} of learner {self._leader.place} is not that of the job{values}")

    def load_weights(self, state: dict[str, Any]) -> None:
        """Load only the weights of a part `WEIGHTS`."""
        if state["step"] >= self.algorithm.step:  # else its sender may have yet to begin this learner's epoch
            trained_parameters.adopt(self.participant, state["trained"], may_freeze=True)
        weights = self.algorithm.parameters.named()
        for name in weights.keys() & state["weights"]:  # this learner may have unfrozen more already
            weights[name].detach().copy_(state["weights"][name])
        self.algorithm.masters.write_back(updated=False)
        self._accept_weights()

    @torch.inference_mode(False)  # the first use may be in an evaluation, whose tensors cannot be trained
    def load_part(self, state: dict[str, Any], keeps_exchanges: bool = False) -> None:
        """Load another learner's `state_part`, and go to its step.

        Args:
            keeps_exchanges: Whether to keep the asynchronous exchanges that are in flight.
        """
        trained_parameters.adopt(self.participant, state["trained"], may_freeze=self._leader.stage > Stage.READY)
        if "optimizer" in state:
            super().load_optimizer(state["optimizer"])
            self.start_from_own()
            self.algorithm.idle_updates = state.get("idle_updates", 0)
        own = self._own_state() | state.get("own", {})  # an outer optimizer's, which `go_on` resets
        if "weights" in state:
            self.load_weights(state)
        self.algorithm.go_on(state["step"])
        self.algorithm.load_own_state(own)
        self.participant.note_new_exchange()
        self.progress.load_state_dict(state["progress"])
        for group, values in zip(self.replica.script_optimizer.param_groups, state["groups"], strict=True):
            for key, value in values.items():  # a tensor stays the script's, and on its device
                group[key] = group[key].copy_(value) if all(map(torch.is_tensor, (group.get(key), value))) else value
        self.load_registered(state)

    def _check_registered(self) -> None:
        """Find mistakes in the first step that would otherwise show after the first death."""
        check_packable(self.state_part(PROGRESS, False))
        if self._membership and has_unregistered_scheduler(self.replica.script_optimizer, self.registered):
            log.warning("a new learner would restart the LR schedule: call optimizer.register_state(scheduler)")


def _check_sampler(places: int) -> None:
    """Raise DataError if the script divides its training data by the process group, which is only this learner's."""
    ranks = ranks_per_learner()
    in_use = samplers.in_use() if places > 1 and (ranks > 1 or torch.distributed.is_initialized()) else []
    if in_use and all(isinstance(each, DistributedSampler) and each.num_replicas == ranks for each in in_use):
        raise DataError(
            "all learners would train on the same data, because torch.distributed knows only the ranks of one learner. "
            "Write DistributedSampler(dataset, num_replicas=dpsgd.size(), rank=dpsgd.rank())"
        )


def check_ranks(wanted: object) -> None:
    """Raise MachineError unless the keyword `ranks_per_learner` agrees with the command, which decides."""
    ranks = ranks_per_learner()
    if wanted not in (None, ranks, "host"):
        raise MachineError(f"ranks_per_learner is {wanted!r}, but this elastic job has --ranks-per-learner {ranks}")


def check_options(algorithm: str | None) -> None:
    """Raise MachineError for what needs a fixed group.

    Args:
        algorithm: The value of DPSGD_ALGO.
    """
    if algorithm not in (None, "", "dpsgd"):
        refuse(f"DPSGD_ALGO={algorithm}", "unset it")
    if ElasticRun.exists:
        refuse("a second DecentralizedOptimizer", "write DecentralizedOptimizer([muon, adamw], model), with a list")


def _model_layout(algorithm: Decentralized) -> dict[str, Any]:
    model = [(name, tuple(p.shape), p.dtype) for name, p in algorithm.named_weights().items()]
    draws = [Matching(64, seed=0).permutation(step) for step in range(4)]
    return {
        "number of ranks": ranks_per_learner(),
        "model": zlib.crc32(repr(model).encode()),
        "memory format": zlib.crc32(repr(algorithm.parameters.strides).encode()),  # messages are in the order of memory
        "draw of partners, which depends on the version of NumPy,": zlib.crc32(repr(draws).encode()),
    }


def _option_layout(algorithm: Decentralized) -> dict[str, Any]:
    """A schedule is compared by its first few values."""
    settings = algorithm.settings
    options = {field.name: getattr(settings.mixing, field.name) for field in fields(settings.mixing)}
    options["asynchronous"] = algorithm.asynchronous
    for name in ("rescale_updates", "slow_momentum", "damp_gradients", "scale_clipping"):
        options[name] = bool(getattr(settings, name))
    layout: dict[str, Any] = {"topology": f"{algorithm.topology_name} with seed {algorithm.topology.seed}"}
    for key, value in options.items():
        layout[f"option {key}"] = [float(value(step)) for step in range(4)] if callable(value) else value
    return layout
