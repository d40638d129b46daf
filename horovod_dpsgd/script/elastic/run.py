"""A learner's part in an elastic job. The step itself is that of a fixed group.

A new learner joins in two stages, so that nobody waits while it downloads the state or warms up. It fetches the full
state when the script first reads the step. In its first `step()` it fetches only the job's progress, a small message,
and from then on the others wait for it. If the job has advanced a lot in between, the learner's stale weights would
harm the average. It then fetches current weights, and the job waits for that one transfer.

All ranks of a learner run this code together. What depends on other learners is decided inside `Leader.call`.
"""

import logging
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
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
from horovod_dpsgd.job.elastic.health import Survey, survey
from horovod_dpsgd.job.elastic.learners import ElasticLearners, refuse
from horovod_dpsgd.job.elastic.membership import Membership
from horovod_dpsgd.job.elastic.options import ranks_per_learner
from horovod_dpsgd.job.elastic.peer import Stage
from horovod_dpsgd.job.elastic.state import pack
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.signals import Asked, DeferredSignals
from horovod_dpsgd.parameters import checksum
from horovod_dpsgd.pytorch import dtensor, samplers
from horovod_dpsgd.script import mean
from horovod_dpsgd.script.elastic import rank_states
from horovod_dpsgd.script.run import Run, stateful
from horovod_dpsgd.script.state import registered
from horovod_dpsgd.script.state.progress import progress_in
from horovod_dpsgd.script.state.state_sync import DECENTRALIZED
from horovod_dpsgd.script.step.participant import Participant
from horovod_dpsgd.system import processes

log = logging.getLogger(__name__)

WHOLE, WEIGHTS, PROGRESS = "whole", "weights", "progress"  # the parts of a state that a learner can ask for
STALE = 20  # exchanges: weights that have missed more would set the job back, and are replaced
NOTICE = 2  # steps of a learner from its signal to the checkpoint: a partner may have begun the next step already
RELEASE_EVERY = 64  # steps between two releases of the host memory that handovers and saves have used


class Repair(Enum):
    """What a learner has to do before a step."""

    ACCEPT_WEIGHTS = auto()  # they are broken, but no learner has better ones
    FETCH_STATE = auto()
    CATCH_UP = auto()


class ElasticRun(Run):
    """Joins the job when the script first needs its state, and hands that state over to later learners.

    _membership: None on a follower.
    """

    algorithm: Decentralized
    exists = False

    def __init__(self, participant: Participant, everyone: Learners) -> None:
        super().__init__(participant, everyone)
        ElasticRun.exists = True
        self._leader = leader = cast(ElasticLearners, everyone).leader
        self._ranks, self._membership = leader.ranks, leader.membership if leader.ranks.is_leader else None
        self._ranks.stall_timeout = everyone.stall_timeout
        self._stale = STALE * self.algorithm.topology.local_steps
        self._lag = self.algorithm.topology.local_steps  # steps behind the job that a learner makes up by itself
        self._layout = _layout(self.algorithm)
        self._weights_taken: int | None = None  # their checksum, from taking them over until the first step
        if self._membership:
            self._membership.network.stall_timeout = everyone.stall_timeout
            self._membership.network.monitor.local_steps = self._lag
            self._membership.lifecycle.slack = self._stale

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
            self._judge_health(lambda membership: membership.health.check)
        with super().averaged(*others), self._membership.network.busy() if self._membership else nullcontext():
            yield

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
        stage, saved = self._leader.stage, state.get(DECENTRALIZED)
        if stage == Stage.STARTING or saved is None:
            super().load_optimizer(state)
            return
        job = {"step": self.algorithm.step, "progress": self.progress.state_dict()}
        slack = self._stale if stage == Stage.JOINING else 0
        if self.progress.own_steps == 0 and _is_ahead(saved["step"], progress_in(saved)["batches"], job, slack):
            super().load_optimizer(state)
            self._start_from_own()
            self._leader.call(lambda membership: membership.resume_job(self.algorithm.step))
            self._note_present()
        else:
            super().load_optimizer(state | {DECENTRALIZED: saved | job})

    def checkpoint(self) -> dict[str, Any] | None:
        """It keeps a frozen base, since users may load all of its "model"."""
        if not self._leader.call(lambda membership: membership.lifecycle.is_first()):
            return None
        return self._checkpoint(self._ranks.is_leader, {}, partial(rank_states.combined, ranks=self._ranks))

    def read_checkpoint(self, read: Callable[[], dict[str, Any] | None]) -> dict[str, Any] | None:
        return self._own(self._ranks.share(read))

    def _own(self, state: dict[str, Any] | None) -> Any:
        return state and rank_states.own(state, self._ranks)

    def note_checkpoint(self, path: Path, step: int) -> None:
        network = self._leader.membership.network
        network.note(checkpoint={"step": step, "path": str(path), "host": network.status.host, "time": time.time()})
        network.events.write("saved", network.status, step=step, path=str(path))

    @contextmanager
    def requests(self, signals: DeferredSignals) -> Iterator[Callable[[int, int], Asked]]:
        """A signal to any rank of this learner counts for all of them."""
        if self._membership:
            self._membership.lifecycle.signals = signals

        def asked(last: int, step: int) -> Asked:
            def decide(membership: Membership, by_rank: list[Any]) -> tuple[bool, set[Any]]:
                received = set().union(*by_rank)
                return self._is_save_due(membership, last, step, signals.wants_save or bool(received)), received

            is_due, received = self._leader.gather(set(signals.received), decide)
            signals.received |= received
            return Asked.SAVE if is_due else Asked.NOTHING

        yield asked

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
        keeps_weights = not self._enter()
        if not keeps_weights and self._leader.stage == Stage.JOINING:
            log.warning("the script counts its own steps: use optimizer.steps_taken or optimizer.epochs()")
        if self.progress.own_steps == 0:
            self._check_registered()
            _check_sampler(self._leader.options.places)
        keeps_weights &= super().prepare_step()
        # A new learner's script may have loaded its old checkpoint over the weights that it got from the job
        taken, self._weights_taken = self._weights_taken, None
        has_loaded = taken is not None and taken != checksum(self.algorithm.parameters.parameters)
        repair = self._leader.gather(has_loaded, self._choose_repair)
        if repair is Repair.ACCEPT_WEIGHTS:
            self._accept_weights()
        elif repair:
            keeps_weights &= self._catch_up(needs_state=repair is Repair.FETCH_STATE)
        return keeps_weights

    def _choose_repair(self, membership: Membership, have_loaded: list[bool]) -> Repair | None:
        network = membership.network
        membership.check_place()
        membership.lifecycle.check()
        if not (network.status.is_healthy or any(peer.status.is_healthy for peer in network.training().values())):
            return Repair.ACCEPT_WEIGHTS
        if any(have_loaded) or not network.status.is_healthy or membership.is_outdated():
            return Repair.FETCH_STATE
        return Repair.CATCH_UP if network.status.stage == Stage.JOINING or membership.is_behind(self._lag) else None

    def begin_step(self) -> None:
        super().begin_step()
        self._hand_over(lambda membership: membership.begin_step(self.algorithm.step))

    def end_step(self) -> None:
        super().end_step()
        if self._membership:
            self._membership.network.note(step=self.algorithm.step)
        self._note_present()
        if self.progress.own_steps % RELEASE_EVERY == 1 and self.algorithm.parameters.device.type != "cpu":
            processes.release_free_memory()

    def _note_present(self) -> None:
        if self._membership:
            self._membership.lifecycle.note_present()

    def _judge_health(self, method: Callable[[Membership], Callable[[Survey, Survey], object]]) -> None:
        """Call a method of `Health` with the weights and the buffers of all ranks."""
        self.replica.refresh()
        self.replica.read()
        own = survey(self.algorithm.part.parameters), survey(self.algorithm.model.buffers())

        def judge(membership: Membership, by_rank: list[tuple[Survey, Survey]]) -> None:
            weights, buffers = map(Survey.of_all, zip(*by_rank, strict=True))
            method(membership)(weights, buffers)

        self._leader.gather(own, judge)

    def _accept_weights(self) -> None:
        self._judge_health(lambda membership: membership.health.accept)

    # Joining

    def _enter(self) -> bool:
        """Join the job on first use, after the script's own resume. Returns whether the weights were replaced."""
        if self._leader.stage != Stage.STARTING:
            return False
        with self.everyone.inside("the first use of steps_taken, epochs() or is_first"):
            self.replica.refresh()
            step, known = self.everyone.gather_local(super().step)[0], self._known()
            state = self._own(self._ranks.share(lambda: self._leader.membership.first_state(step, WHOLE, known=known)))
            keeps_own = state is None or self._leader.call(
                lambda _: _is_ahead(step, self.progress.batches, state, self._stale)
            )
            if keeps_own:
                self._check_layout(state)
                self._start_from_own()
            else:
                if step > state["step"] + self._stale:
                    log.warning("the checkpoint of step %d is not used: the job has seen more training", step)
                self._take_over(state)
            self._announce_arrival(state, keeps_own)
        return not keeps_own

    def _announce_arrival(self, state: dict[str, Any] | None, keeps_own: bool) -> None:
        call, step = self._leader.call, self.algorithm.step
        if state is not None and keeps_own:
            call(lambda membership: membership.resume_job(step))
        elif state is None or state.get("is_beginning"):
            call(lambda membership: membership.begin_job(step))
            while call(Membership.wait_for_request):
                self._hand_over(is_beginning=True)
        else:
            self._weights_taken = checksum(self.algorithm.parameters.parameters)
            call(lambda membership: membership.network.announce(stage=Stage.JOINING, step=step))
        self._note_present()

    def _start_from_own(self) -> None:
        self.participant.agree()
        self._accept_weights()
        self._weights_taken = None

    def _catch_up(self, needs_state: bool) -> bool:
        """Go to the job's step, or stay if all others have died. Returns whether this learner has kept its weights."""
        is_new, algorithm = self._leader.stage == Stage.JOINING, self.algorithm
        self._leader.call(lambda membership: membership.network.announce(stage=Stage.JOINING))
        progress = self._fetch(PROGRESS)
        while needs_state and progress and progress["step"] < algorithm.step:  # no learner's step may go back
            progress = self._fetch(PROGRESS)
        keeps_weights = True
        if progress and needs_state and (state := self._fetch(WHOLE)) and state["step"] >= algorithm.step:
            self._take_over(state)
            keeps_weights, progress = False, self._fetch(PROGRESS)
        if progress and progress["step"] >= algorithm.step:
            is_stale = progress["step"] > algorithm.step + self._stale
            keeps_weights &= self._join_at(progress, is_stale, is_new or needs_state)
        if self._membership:
            log.warning("learner %d joins the job at step %d", self._leader.place, algorithm.step)
        self._has_jumped = True  # it is too late for a checkpoint at this step
        self._leader.call(lambda membership: membership.begin_step(algorithm.step))
        return keeps_weights

    def _known(self) -> list[dict[str, int]]:
        """Return the frozen weights that each rank has, which need not be sent."""
        return self.everyone.gather_local(self.participant.state_sync.saved_weights.frozen())

    def _fetch(self, part: str, hold: bool = False) -> Any:
        """Return a part of the state of this rank's counterpart in another learner; see `Membership.fetch`."""
        known = self._known() if part == WHOLE else []
        return self._own(self._ranks.share(lambda: self._leader.membership.fetch(part, known=known, hold=hold)))

    def _join_at(self, progress: dict[str, Any], is_stale: bool, is_new: bool) -> bool:
        """Go to the job's step, with its weights if this learner's are stale. Returns whether it has kept its own."""
        if not is_stale:
            self._go_to(progress)
            return True
        is_plain = is_of_pytorch(self.replica.script_optimizer)  # other optimizers may hold weights in their state
        state = self._fetch(WEIGHTS if is_plain else WHOLE, hold=True)
        if not state or state["step"] < self.algorithm.step:  # the job has died: the step stays that of the weights
            return True
        self._go_to(state) if is_plain else self._take_over(state)
        return False

    def _hand_over(self, first: Callable[[Membership], None] = lambda _: None, **more: Any) -> None:
        """Answer the learners that have asked for a state. first: what the leader does before it looks for them."""

        def requests(membership: Membership) -> list[dict[str, Any]]:
            first(membership)
            return membership.requests()

        for request in self._leader.call(requests):
            state = rank_states.combined(self._state(request) | more, self._ranks)
            self._leader.call(partial(Membership.hand_over, request=request, state=state))

    def _state(self, request: dict[str, Any]) -> dict[str, Any]:
        groups = self.algorithm.optimizer.param_groups
        state = {
            "step": self.algorithm.step,
            "progress": self.progress.state_dict(),
            "groups": [{key: value for key, value in group.items() if key != "params"} for group in groups],
            **self.registered_states(),
        }
        if request["part"] == WHOLE:
            known = dict(enumerate(request["known"])).get(self._ranks.rank, {})  # it may have fewer ranks, by mistake
            state |= {"layout": self._layout, "optimizer": self.optimizer_state(known)}
        elif request["part"] == WEIGHTS:
            state |= {"weights": map_state(dtensor.local, self.algorithm.parameters.named()), "own": self._own_state()}
        return state

    def _own_state(self) -> dict[str, Any]:
        """Return the algorithm's state without a message in flight, which would be outdated."""
        state = self.algorithm.own_state()
        state.get(self.replica.state_key or "", state).pop("published", None)
        return state

    def _check_layout(self, state: dict[str, Any] | None) -> None:
        for what, own in self._layout.items():
            if state is not None and (its := state["layout"][what]) != own:
                values = {"model": "", "memory format": " (channels_last)"}.get(what, f": {own!r} instead of {its!r}")
                raise ModelError(f"the {what} of learner {self._leader.place} is not that of the job{values}")

    @torch.inference_mode(False)  # the first use may be in an evaluation, whose tensors cannot be trained
    def _take_over(self, state: dict[str, Any]) -> None:
        self._check_layout(state)
        super().load_optimizer(state["optimizer"])
        self._start_from_own()
        self._go_to(state)

    def _go_to(self, state: dict[str, Any]) -> None:
        own = state.get("own") or self._own_state()  # an outer optimizer's, which `go_on` resets
        if "weights" in state:
            weights = self.algorithm.parameters.named()
            for name in weights.keys() & state["weights"]:  # the job may have unfrozen more since
                weights[name].detach().copy_(state["weights"][name])
            self.algorithm.masters.write_back(updated=False)
            self._accept_weights()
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
        pack(self._state({"part": PROGRESS}))
        has_schedule = "initial_lr" in self.algorithm.optimizer.param_groups[0]
        if has_schedule and self._membership and not any(hasattr(thing, "optimizer") for thing in self.registered):
            log.warning("a new learner would restart the LR schedule: call optimizer.register_state(scheduler)")


def _is_ahead(step: int, batches: int, job: dict[str, Any], slack: int) -> bool:
    """A learner that was cut off and ran on alone has more steps than the job, but less training."""
    return bool(step > job["step"] + slack and batches > job["progress"]["batches"])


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
    if wanted not in (None, (ranks := ranks_per_learner()), "host" if ranks > 1 else None):
        raise MachineError(f"ranks_per_learner is {wanted!r}, but this elastic job has --ranks-per-learner {ranks}")


def check_options(algorithm: str | None) -> None:
    """Raise MachineError for what needs a fixed group. algorithm: the value of DPSGD_ALGO."""
    if algorithm not in (None, "", "dpsgd"):
        refuse(f"DPSGD_ALGO={algorithm}", "unset it")
    if ElasticRun.exists:
        refuse("a second DecentralizedOptimizer", "give one optimizer several parameter groups")


def _layout(algorithm: Decentralized) -> dict[str, Any]:
    """Return the settings that must match on all learners. A schedule is compared by its first few values."""
    topology, settings = algorithm.topology, algorithm.settings
    options = {field.name: getattr(settings.mixing, field.name) for field in fields(settings.mixing)}
    options |= {"asynchronous": algorithm.asynchronous, "rescale_updates": bool(settings.rescale_updates)}
    model = [(name, tuple(p.shape), p.dtype) for name, p in algorithm.named_weights().items()]
    layout = {
        "number of ranks": ranks_per_learner(),
        "model": zlib.crc32(repr(model).encode()),
        "memory format": zlib.crc32(repr(algorithm.parameters.strides).encode()),  # messages are in the order of memory
        "topology": f"{algorithm.topology_name} with seed {topology.seed}",
    }
    for key, value in options.items():
        layout[f"option {key}"] = [float(value(step)) for step in range(4)] if callable(value) else value
    return layout
