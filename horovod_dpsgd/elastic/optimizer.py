"""What `horovod_dpsgd.DecentralizedOptimizer` is in an elastic job. The step itself is that of a fixed group.

A new learner joins in two stages, so that nobody waits while its state travels, or while it warms up. When the script
first asks for the step, it takes over a whole state. In its first `step()` it asks how far the job has come since,
which is a small message, and only from then on is it waited for.
"""

from __future__ import annotations

import inspect
import logging
import os
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NoReturn

import torch

from horovod_dpsgd.elastic.exchange import ElasticDPSGD
from horovod_dpsgd.errors import ModelError
from horovod_dpsgd.job.elastic.learners import OwnStart, connect, refuse
from horovod_dpsgd.job.elastic.peer import Stage
from horovod_dpsgd.job.elastic.state import pack
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.pytorch import never_compiled
from horovod_dpsgd.script import changes, mean
from horovod_dpsgd.script import optimizer as fixed
from horovod_dpsgd.script.agreement import DECENTRALIZED

log = logging.getLogger(__name__)

WHOLE, PROGRESS = "whole", "progress"  # the parts of a state that a learner can ask for
STALE = 20  # exchanges: weights that have missed more would set the job back, and are replaced


class DecentralizedOptimizer(fixed.DecentralizedOptimizer):
    """Takes the arguments of its base class. Raises MachineError for those that need a fixed group.

    stall_timeout: seconds after which a learner that keeps others waiting ends itself (0: never).
    """

    algorithm: ElasticDPSGD
    _exists = False

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        _check(inspect.signature(super().__init__).bind(*arguments, **keywords).arguments)
        if DecentralizedOptimizer._exists:
            refuse("a second DecentralizedOptimizer", "give one optimizer several parameter groups")
        super().__init__(*arguments, **keywords)
        DecentralizedOptimizer._exists = True
        self._membership = connect().membership
        self._network = self._membership.network
        self._network.stall_timeout = self.algorithm.learners.stall_timeout
        self._registered: list[Any] = []
        self.participant.agreement.saves_frozen = True  # a new learner takes over the frozen weights too
        self._layout = _layout(self.algorithm)
        self.participant.usage.may_warn &= self._membership.place == 0

    def _connect(self) -> Learners:
        return OwnStart(**vars(connect()))

    def _choose_algorithm(self, job: Learners, asynchronous: bool) -> type[ElasticDPSGD]:
        return ElasticDPSGD

    # What scripts call

    @never_compiled
    def step(self, closure: Callable[[], Any] | None = None, *args: Any, **kwargs: Any) -> Any:
        membership = self._membership
        if self._enter():
            self.zero_grad()  # they are gradients of other weights
            if self._network.status.stage == Stage.JOINING:
                log.warning("the script counts its own steps: use optimizer.steps_taken or optimizer.epochs()")
        if self.participant.usage.steps == 0:
            self._check_registered()
        membership.check_place()
        if self._network.status.stage == Stage.JOINING or membership.is_behind(self.algorithm.topology.local_steps):
            self._catch_up()
        membership.begin_step(self.algorithm.step)
        membership.hand_over(self._state)  # here, where the script has stepped its schedulers as often as this
        return super().step(closure, *args, **kwargs)

    @property
    def steps_taken(self) -> int:
        self._enter()
        return self.algorithm.step

    @property
    def is_first(self) -> bool:
        self._enter()
        return self._membership.is_first

    def register_state(self, *things: Any) -> None:
        super().register_state(*things)
        self._registered += things

    @contextmanager
    def averaged(self, *others: mean.Weights) -> Iterator[None]:
        self._enter()
        with super().averaged(*others), self._network.busy():
            yield

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load any learner's state. Once this learner has joined, the step stays that of the job."""
        if self._network.status.stage != Stage.STARTING and DECENTRALIZED in state_dict:
            state_dict = state_dict | {DECENTRALIZED: state_dict[DECENTRALIZED] | {"step": self.algorithm.step}}
        super().load_state_dict(state_dict)

    def add_param_group(self, param_group: dict[str, Any]) -> NoReturn:
        refuse("add_param_group()", "give the optimizer all parameters before it is wrapped")

    def join(self) -> NoReturn:
        refuse("join()", "count the job's steps, by optimizer.steps_taken or optimizer.epochs()")

    # Joining

    def _enter(self) -> bool:
        """At first use, after the script has loaded its checkpoint. Returns whether the learner got other weights."""
        if self._network.status.stage != Stage.STARTING:
            return False
        state = self._membership.first_state(super().steps_taken, WHOLE)
        if state is None:
            changes.agree(self.participant)
        else:
            self._take_over(state)
        if state is None or state.get("is_beginning"):
            self._membership.begin_job(self.algorithm.step, lambda part: self._state(part) | {"is_beginning": True})
        else:
            self._network.announce(stage=Stage.JOINING, step=self.algorithm.step)
        return state is not None

    def _catch_up(self) -> None:
        """Go to the job's step. If all others have died meanwhile, this learner is the job."""
        self._network.announce(stage=Stage.JOINING)
        algorithm, fetch = self.algorithm, self._membership.fetch
        progress = fetch(PROGRESS)
        is_stale = progress and progress["step"] > algorithm.step + STALE * algorithm.topology.local_steps
        if is_stale and (state := fetch(WHOLE)) and state["step"] > algorithm.step:
            self._take_over(state)
            self.zero_grad()
            progress = fetch(PROGRESS)
        if progress and progress["step"] >= algorithm.step:
            self._go_to(progress)
        log.warning("learner %d joins the job at step %d", self._membership.place, algorithm.step)

    def _state(self, part: str) -> dict[str, Any]:
        progress = {
            "step": self.algorithm.step,
            "groups": [{key: value for key, value in group.items() if key != "params"} for group in self.param_groups],
            "registered": [thing.state_dict() for thing in self._registered],
        }
        return progress if part == PROGRESS else progress | {"layout": self._layout, "optimizer": self.state_dict()}

    @torch.inference_mode(False)  # the first use may be in an evaluation, whose tensors cannot be trained
    def _take_over(self, state: dict[str, Any]) -> None:
        for what, own in self._layout.items():
            if state["layout"][what] != own:
                raise ModelError(f"the {what} of learner {self._membership.place} is not that of the job")
        super().load_state_dict(state["optimizer"])
        changes.agree(self.participant)
        self._go_to(state)

    def _go_to(self, progress: dict[str, Any]) -> None:
        own = self.algorithm.own_state()  # an outer optimizer's, which `go_on` resets
        own.pop("published", None)
        self.algorithm.go_on(progress["step"])
        self.algorithm.load_own_state(own)
        self.participant.note_new_exchange()
        for group, values in zip(self.param_groups, progress["groups"], strict=True):
            group.update(values)
        # What the script registers after it has asked for the step gets its state in the first step
        for thing, state in zip(self._registered, progress["registered"], strict=False):
            thing.load_state_dict(state)

    def _check_registered(self) -> None:
        """Find mistakes in the first step that would otherwise show after the first death."""
        pack(self._state(PROGRESS))
        if "initial_lr" in self.param_groups[0] and not any(hasattr(thing, "optimizer") for thing in self._registered):
            log.warning("a new learner would begin the schedule anew: call optimizer.register_state(scheduler)")


def _check(arguments: dict[str, Any]) -> None:
    topology = arguments.get("topology")
    if getattr(topology, "name", topology) == "hierarchical":
        refuse("the topology hierarchical", "take matching")
    if arguments.get("asynchronous"):
        refuse("AD-PSGD (asynchronous=True)")
    if arguments.get("mesh") is not None:
        refuse("a sharded model (mesh)")
    if os.environ.get(fixed.ALGO) not in (None, "", "dpsgd"):
        refuse(f"{fixed.ALGO}={os.environ[fixed.ALGO]}", "unset it")


def _layout(algorithm: ElasticDPSGD) -> dict[str, int]:
    """Return checksums of what has to be equal on all learners."""
    topology, settings = algorithm.topology, algorithm.settings
    described = {
        "model": [(name, tuple(p.shape), p.dtype) for name, p in algorithm.named_weights().items()],
        "topology": (topology.name, topology.seed, topology.local_steps),
        "way of mixing": (settings.compressed, settings.mixing_delay, settings.mix_after_update),
    }
    return {what: zlib.crc32(repr(description).encode()) for what, description in described.items()}
