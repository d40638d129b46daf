"""A learner's part in an elastic job. The step itself is that of a fixed group.

A new learner joins in two stages, so that nobody waits while its state travels, or while it warms up. When the script
first asks for the step, it takes over a whole state. In its first `step()` it asks how far the job has come since,
which is a small message, and only from then on is it waited for.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.errors import ModelError
from horovod_dpsgd.job.elastic.learners import connect, refuse
from horovod_dpsgd.job.elastic.peer import Stage
from horovod_dpsgd.job.elastic.state import pack
from horovod_dpsgd.script import mean
from horovod_dpsgd.script.participant import Participant
from horovod_dpsgd.script.run import Run
from horovod_dpsgd.script.state_sync import DECENTRALIZED

log = logging.getLogger(__name__)

WHOLE, PROGRESS = "whole", "progress"  # the parts of a state that a learner can ask for
STALE = 20  # exchanges: weights that have missed more would set the job back, and are replaced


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
        self._layout = _layout(self.algorithm)

    @property
    def step(self) -> int:
        self._enter()
        return self.algorithm.step

    @property
    def is_first(self) -> bool:
        self._enter()
        return self._membership.is_first

    @contextmanager
    def averaged(self, *others: mean.Weights) -> Iterator[None]:
        self._enter()
        with super().averaged(*others), self._network.busy():
            yield

    def load_optimizer(self, state: dict[str, Any]) -> None:
        """Once this learner has joined, the step stays that of the job."""
        if self._network.status.stage != Stage.STARTING and DECENTRALIZED in state:
            state = state | {DECENTRALIZED: state[DECENTRALIZED] | {"step": self.algorithm.step}}
        super().load_optimizer(state)

    def require_fixed_group(self, what: str, instead: str) -> None:
        refuse(what, instead)

    def prepare_step(self) -> bool:
        membership = self._membership
        keeps_weights = not self._enter()
        if not keeps_weights and self._network.status.stage == Stage.JOINING:
            log.warning("the script counts its own steps: use optimizer.steps_taken or optimizer.epochs()")
        if self.participant.usage.steps == 0:
            self._check_registered()
        keeps_weights &= super().prepare_step()
        membership.check_place()
        if self._network.status.stage == Stage.JOINING or membership.is_behind(self.algorithm.topology.local_steps):
            keeps_weights &= self._catch_up()
        return keeps_weights

    def begin_step(self) -> None:
        self._membership.begin_step(self.algorithm.step)
        self._membership.hand_over(self._state)

    # Joining

    def _enter(self) -> bool:
        """At first use, after the script has loaded its checkpoint. Returns whether the learner got other weights."""
        if self._network.status.stage != Stage.STARTING:
            return False
        state = self._membership.first_state(super().step, WHOLE)
        if state is None:
            self.participant.agree()
        else:
            self._take_over(state)
        if state is None or state.get("is_beginning"):
            self._membership.begin_job(self.algorithm.step, lambda part: self._state(part) | {"is_beginning": True})
        else:
            self._network.announce(stage=Stage.JOINING, step=self.algorithm.step)
        return state is not None

    def _catch_up(self) -> bool:
        """Go to the job's step, or stay if all others have died. Returns whether this learner has kept its weights."""
        self._network.announce(stage=Stage.JOINING)
        algorithm, fetch = self.algorithm, self._membership.fetch
        progress = fetch(PROGRESS)
        is_stale = progress and progress["step"] > algorithm.step + STALE * algorithm.topology.local_steps
        keeps_weights = True
        if is_stale and (state := fetch(WHOLE)) and state["step"] > algorithm.step:
            self._take_over(state)
            keeps_weights = False
            progress = fetch(PROGRESS)
        if progress and progress["step"] >= algorithm.step:
            self._go_to(progress)
        log.warning("learner %d joins the job at step %d", self._membership.place, algorithm.step)
        self._membership.begin_step(algorithm.step)
        return keeps_weights

    @property
    def _groups(self) -> list[dict[str, Any]]:
        return self.algorithm.optimizer.param_groups

    def _state(self, part: str) -> dict[str, Any]:
        progress = {
            "step": self.algorithm.step,
            "groups": [{key: value for key, value in group.items() if key != "params"} for group in self._groups],
            "registered": [thing.state_dict() for thing in self.registered],
        }
        if part == PROGRESS:
            return progress
        return progress | {"layout": self._layout, "optimizer": self.optimizer_state()}

    @torch.inference_mode(False)  # the first use may be in an evaluation, whose tensors cannot be trained
    def _take_over(self, state: dict[str, Any]) -> None:
        for what, own in self._layout.items():
            if state["layout"][what] != own:
                raise ModelError(f"the {what} of learner {self._membership.place} is not that of the job")
        super().load_optimizer(state["optimizer"])
        self.participant.agree()
        self._go_to(state)

    def _go_to(self, progress: dict[str, Any]) -> None:
        own = self.algorithm.own_state()  # an outer optimizer's, which `go_on` resets
        own.pop("published", None)
        self.algorithm.go_on(progress["step"])
        self.algorithm.load_own_state(own)
        self.participant.note_new_exchange()
        for group, values in zip(self._groups, progress["groups"], strict=True):
            group.update(values)
        # What the script registers after it has asked for the step gets its state in the first step
        for thing, state in zip(self.registered, progress["registered"], strict=False):
            thing.load_state_dict(state)

    def _check_registered(self) -> None:
        """Find mistakes in the first step that would otherwise show after the first death."""
        pack(self._state(PROGRESS))
        if "initial_lr" in self._groups[0] and not any(hasattr(thing, "optimizer") for thing in self.registered):
            log.warning("a new learner would begin the schedule anew: call optimizer.register_state(scheduler)")


def check_options(topology: object, asynchronous: bool, is_sharded: bool, algorithm: str | None) -> None:
    """Raise MachineError for what needs a fixed group. algorithm: the value of DPSGD_ALGO."""
    if getattr(topology, "name", topology) == "hierarchical":
        refuse("the topology hierarchical", "use matching")
    if asynchronous:
        refuse("AD-PSGD (asynchronous=True)")
    if is_sharded:
        refuse("a sharded model (mesh)")
    if algorithm not in (None, "", "dpsgd"):
        refuse(f"DPSGD_ALGO={algorithm}", "unset it")
    if ElasticRun.exists:
        refuse("a second DecentralizedOptimizer", "give one optimizer several parameter groups")


def _layout(algorithm: Decentralized) -> dict[str, int]:
    """Return checksums of what has to be equal on all learners."""
    topology, settings = algorithm.topology, algorithm.settings
    described = {
        "model": [(name, tuple(p.shape), p.dtype) for name, p in algorithm.named_weights().items()],
        "topology": (topology.name, topology.seed, topology.local_steps),
        "way of mixing": (settings.compressed, settings.mixing_delay, settings.mix_after_update),
    }
    return {what: zlib.crc32(repr(description).encode()) for what, description in described.items()}
