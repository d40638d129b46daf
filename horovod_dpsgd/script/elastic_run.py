"""A learner's part in an elastic job. The step itself is that of a fixed group.

A new learner joins in two stages, so that nobody waits while it downloads the state or warms up. It fetches the full
state when the script first reads the step. In its first `step()` it fetches only the job's progress, a small message,
and from then on the others wait for it. If the job has advanced a lot in between, the learner's stale weights would
harm the average. It then fetches current weights, and the job waits for that one transfer.
"""

from __future__ import annotations

import logging
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import fields
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DistributedSampler

from horovod_dpsgd.algorithms.adaptable import is_of_pytorch
from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.errors import DataError, MachineError, ModelError
from horovod_dpsgd.job.elastic.learners import connect, refuse
from horovod_dpsgd.job.elastic.options import ranks_per_learner
from horovod_dpsgd.job.elastic.peer import Stage
from horovod_dpsgd.job.elastic.state import pack
from horovod_dpsgd.job.signals import Asked, DeferredSignals
from horovod_dpsgd.parameters import checksum
from horovod_dpsgd.pytorch import samplers
from horovod_dpsgd.script import mean
from horovod_dpsgd.script.participant import Participant
from horovod_dpsgd.script.progress import progress_in
from horovod_dpsgd.script.run import Run
from horovod_dpsgd.script.state_sync import DECENTRALIZED

log = logging.getLogger(__name__)

WHOLE, WEIGHTS, PROGRESS = "whole", "weights", "progress"  # the parts of a state that a learner can ask for
STALE = 20  # exchanges: weights that have missed more would set the job back, and are replaced
NOTICE = 2  # steps from a signal to its checkpoint: a partner may have begun the next step already


class ElasticRun(Run):
    """Joins the job when the script first needs its state, and hands that state over to later learners."""

    algorithm: Decentralized
    exists = False

    def __init__(self, participant: Participant) -> None:
        super().__init__(participant)
        ElasticRun.exists = True
        self._membership = connect().membership
        self._network = self._membership.network
        self._network.stall_timeout = self.algorithm.learners.stall_timeout
        self._lifecycle, self._health = self._membership.lifecycle, self._membership.health
        self._lifecycle.slack = self._stale = STALE * self.algorithm.topology.local_steps
        self._lag = self.algorithm.topology.local_steps  # steps behind the job that a learner makes up by itself
        self._layout = _layout(self.algorithm)
        self._weights_taken: int | None = None  # their checksum, from taking them over until the first step

    @property
    def step(self) -> int:
        self._enter()
        return self.algorithm.step

    @property
    def is_first(self) -> bool:
        self._enter()
        return self._lifecycle.is_first()

    @contextmanager
    def averaged(self, *others: mean.Weights) -> Iterator[None]:
        self._enter()
        self._health.check(*self._tensors())
        with super().averaged(*others), self._network.busy():
            yield

    def require_fixed_group(self, what: str, instead: str) -> None:
        refuse(what, instead)

    def load_optimizer(self, state: dict[str, Any], is_for_all: bool = False) -> None:
        """After joining, keep the job's step, unless the script loads a later checkpoint before its first step."""
        stage, saved = self._network.status.stage, state.get(DECENTRALIZED)
        if stage == Stage.STARTING or saved is None:
            super().load_optimizer(state)
            return
        job = {"step": self.algorithm.step, "progress": self.progress.state_dict()}
        slack = self._stale if stage == Stage.JOINING else 0
        if self.progress.own_steps == 0 and _is_ahead(saved["step"], progress_in(saved)["batches"], job, slack):
            super().load_optimizer(state)
            self._start_from_own()
            self._membership.resume_job(self.algorithm.step)
            self._lifecycle.note_present()
        else:
            super().load_optimizer(state | {DECENTRALIZED: saved | job})

    def note_checkpoint(self, path: Path, step: int) -> None:
        self._network.note(checkpoint={"step": step, "path": str(path), "time": time.time()})
        self._network.events.write("saved", self._network.status, step=step, path=str(path))

    @contextmanager
    def requests(self, signals: DeferredSignals) -> Iterator[Callable[[int, int], Asked]]:
        """A learner that gets a signal announces a step. One that learns of it too late is left out of that mean."""

        def asked(last: int, step: int) -> Asked:
            named = [self._network.status.save_at, *(peer.status.save_at for peer in self._network.training().values())]
            soonest = min((at for at in named if at > last), default=None)
            if signals.wants_save and named[0] <= last:
                self._network.announce(save_at=soonest or step + NOTICE)
            return Asked.SAVE if soonest and soonest <= step else Asked.NOTHING

        yield asked

    # Around each step

    def prepare_step(self) -> bool:
        membership = self._membership
        keeps_weights = not self._enter()
        if not keeps_weights and self._network.status.stage == Stage.JOINING:
            log.warning("the script counts its own steps: use optimizer.steps_taken or optimizer.epochs()")
        if self.progress.own_steps == 0:
            self._check_registered()
            _check_sampler(self.algorithm.learners.size)
        keeps_weights &= super().prepare_step()
        membership.check_place()
        self._lifecycle.check()
        if not (self._network.status.is_healthy or any(p.status.is_healthy for p in self._network.training().values())):
            self._health.accept(*self._tensors())  # there is no better state
        elif (needs_state := self._needs_state()) or self._is_behind():
            keeps_weights &= self._catch_up(needs_state)
        return keeps_weights

    def begin_step(self) -> None:
        super().begin_step()
        self._membership.begin_step(self.algorithm.step)
        self._membership.hand_over(self._state)

    def end_step(self) -> None:
        super().end_step()
        self._network.note(step=self.algorithm.step)
        self._lifecycle.note_present()

    # Joining

    def _enter(self) -> bool:
        """Join the job on first use, after the script's own resume. Returns whether the weights were replaced."""
        if self._network.status.stage != Stage.STARTING:
            return False
        membership, step = self._membership, super().step
        state = membership.first_state(step, WHOLE, known=self.participant.state_sync.saved_weights.frozen())
        keeps_own = state is None or _is_ahead(step, self.progress.batches, state, self._stale)
        if keeps_own:
            self._check_layout(state)
            self._start_from_own()
        else:
            if step > state["step"] + self._stale:
                log.warning("the checkpoint of step %d is not used: the job has seen more training", step)
            self._take_over(state)
        if state is not None and keeps_own:
            membership.resume_job(self.algorithm.step)
        elif state is None or state.get("is_beginning"):
            membership.begin_job(self.algorithm.step, lambda request: self._state(request) | {"is_beginning": True})
        else:
            self._weights_taken = checksum(self.algorithm.parameters.parameters)
            self._network.announce(stage=Stage.JOINING, step=self.algorithm.step)
        self._lifecycle.note_present()
        return not keeps_own

    def _start_from_own(self) -> None:
        self.participant.agree()
        self._health.accept(*self._tensors())
        self._weights_taken = None

    def _is_behind(self) -> bool:
        is_joining = self._network.status.stage == Stage.JOINING
        return is_joining or self._membership.is_behind(self._lag)

    def _needs_state(self) -> bool:
        """A new learner's script may have loaded its old checkpoint over the weights that it got from the job."""
        taken, self._weights_taken = self._weights_taken, None
        has_loaded = taken is not None and taken != checksum(self.algorithm.parameters.parameters)
        return has_loaded or not self._network.status.is_healthy or self._membership.is_outdated()

    def _catch_up(self, needs_state: bool) -> bool:
        """Go to the job's step, or stay if all others have died. Returns whether this learner has kept its weights."""
        is_new = self._network.status.stage == Stage.JOINING
        self._network.announce(stage=Stage.JOINING)
        algorithm, fetch = self.algorithm, self._membership.fetch
        progress = fetch(PROGRESS)
        while needs_state and progress and progress["step"] < algorithm.step:  # no learner's step may go back
            progress = fetch(PROGRESS)
        keeps_weights = True
        if progress and needs_state and (state := self._fetch_whole()) and state["step"] >= algorithm.step:
            self._take_over(state)
            keeps_weights, progress = False, fetch(PROGRESS)
        if progress and progress["step"] >= algorithm.step:
            is_stale = progress["step"] > algorithm.step + self._stale
            keeps_weights &= self._join_at(progress, is_stale, is_new or needs_state)
        log.warning("learner %d joins the job at step %d", self._membership.place, algorithm.step)
        self._has_jumped = True  # it is too late for a checkpoint at this step
        self._membership.begin_step(algorithm.step)
        return keeps_weights

    def _fetch_whole(self, hold: bool = False) -> Any:
        return self._membership.fetch(WHOLE, known=self.participant.state_sync.saved_weights.frozen(), hold=hold)

    def _join_at(self, progress: dict[str, Any], is_stale: bool, is_new: bool) -> bool:
        """Go to the job's step, with its weights if this learner's are stale. Returns whether it has kept its own."""
        if is_stale:  # optimizers that are not PyTorch's may hold weights in their state
            is_plain = is_of_pytorch(self.script_optimizer)
            state = self._membership.fetch(WEIGHTS, hold=True) if is_plain else self._fetch_whole(hold=True)
            if state and state["step"] >= self.algorithm.step:
                self._go_to(state) if is_plain else self._take_over(state)
                return False
        self._go_to(progress)
        return True

    def _tensors(self) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
        return list(self.algorithm.parameters.parameters), list(self.algorithm.model.buffers())

    def _state(self, request: dict[str, Any]) -> dict[str, Any]:
        groups = self.algorithm.optimizer.param_groups
        state = {
            "step": self.algorithm.step,
            "progress": self.progress.state_dict(),
            "groups": [{key: value for key, value in group.items() if key != "params"} for group in groups],
            **self.registered_states(),
        }
        if request["part"] == WHOLE:
            state |= {"layout": self._layout, "optimizer": self.optimizer_state(request["known"])}
        elif request["part"] == WEIGHTS:
            state |= {"weights": self.algorithm.parameters.named(), "own": self._own_state()}
        return state

    def _own_state(self) -> dict[str, Any]:
        return {key: value for key, value in self.algorithm.own_state().items() if key != "published"}

    def _check_layout(self, state: dict[str, Any] | None) -> None:
        for what, own in self._layout.items():
            if state is not None and (its := state["layout"][what]) != own:
                values = "" if what == "model" else f": {own!r} instead of {its!r}"
                raise ModelError(f"the {what} of learner {self._membership.place} is not that of the job{values}")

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
            self._health.accept(*self._tensors())
        self.algorithm.go_on(state["step"])
        self.algorithm.load_own_state(own)
        self.participant.note_new_exchange()
        self.progress.load_state_dict(state["progress"])
        for group, values in zip(self.script_optimizer.param_groups, state["groups"], strict=True):
            group.update(values)
        self.load_registered(state)

    def _check_registered(self) -> None:
        """Find mistakes in the first step that would otherwise show after the first death."""
        pack(self._state({"part": PROGRESS}))
        has_schedule = "initial_lr" in self.algorithm.optimizer.param_groups[0]
        if has_schedule and not any(hasattr(thing, "optimizer") for thing in self.registered):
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
    layout = {"model": zlib.crc32(repr(model).encode()), "topology": f"{topology.name} with seed {topology.seed}"}
    layout["number of ranks"] = ranks_per_learner()
    for key, value in options.items():
        layout[f"option {key}"] = [float(value(step)) for step in range(4)] if callable(value) else value
    return layout
