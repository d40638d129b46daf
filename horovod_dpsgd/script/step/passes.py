"""Count a script's passes and collective calls since its previous step, and notice gradients that no step has used."""

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from torch import Tensor
from torch.utils.hooks import RemovableHandle

from horovod_dpsgd.job.whereabouts import Whereabouts
from horovod_dpsgd.pytorch import common_calls, hooks, tensors
from horovod_dpsgd.script.step.step_reports import Position

RECENT = 8  # steps from which the usual counts are taken


class StepCounts(NamedTuple):
    """What a script has done between two steps. `Position` explains the first three."""

    collectives: float = 0
    ddp_passes: float = 0
    rejections: float = 0
    backward_passes: float = 0


class PassCounter:
    """Follows the backward passes by a hook on one of the optimizer's parameters. All ranks must create one together.

    Attributes:
        is_paused: Whether passes are ignored, as inside `averaged()`.
        has_discarded: Whether gradients were discarded.
        has_continued: Whether a pass has followed the last rejection.
    """

    def __init__(self, parameters: Callable[[], Iterable[Tensor]], whereabouts: Whereabouts) -> None:
        common_calls.start()
        self._parameters = parameters
        self._whereabouts = whereabouts
        self._watched: Tensor | None = None
        self._handle: RemovableHandle | None = None
        self._recent: deque[StepCounts] = deque(maxlen=RECENT)
        self.usual = StepCounts()  # the minimum of each count over the recent steps
        self._steps = 0
        self._steps_by_passes: dict[int, tuple[int, int]] = {}  # how many steps had so many passes, and the last one
        self.is_paused = self._has_ddp = False
        self.reset()

    def reset(self, collectives: float | None = None) -> None:
        """Count from zero.

        Args:
            collectives: The number of collective calls so far, if it is known.
        """
        self._ddp_passes: float = 0
        self._rejections: float = 0
        self._backward_passes = self._all_forward = self._all_backward = 0
        self._collectives_at_step: float = self.collectives() if collectives is None else collectives
        self._collectives_at_pass = math.inf  # at the first backward pass
        self._gradient: Tensor | None = None  # of the watched parameter, until it is used or discarded
        self.has_discarded = self.has_continued = self._is_synchronized = False

    def collectives(self) -> int:
        """Return the number of collective calls so far, of this library and of `torch.distributed`."""
        return self._whereabouts.collectives + common_calls.so_far()

    def position(self) -> Position:
        return Position(self.collectives(), self._ddp_passes, self._rejections)

    @property
    def has_gradients(self) -> bool:
        return self._gradient is not None

    def has_passed_collective(self) -> bool:
        """Return whether a collective call has followed a backward pass, and there were more calls than usual."""
        return self.collectives() > self._collectives_at_pass and self.has_extra_collective()

    def irregular_step(self) -> int | None:
        """Return the last step that had more passes than most. Only messages may rely on that."""
        history = self._steps_by_passes.copy()
        typical = self._typical_passes()
        return max((last for passes, (_, last) in history.items() if passes > typical), default=None)

    def is_step_due(self) -> bool:
        """Return whether there have been as many passes since the previous step as most steps had."""
        return self._passes() >= self._typical_passes()

    def has_extra_collective(self) -> bool:
        return self.collectives() > self._collectives_at_step + self.usual.collectives

    def _passes(self) -> int:
        return max(self._all_forward, self._all_backward)  # a script may skip before `backward`, or bypass `forward`

    def _typical_passes(self) -> int:
        history = self._steps_by_passes.copy()  # the script's thread may change it
        return max(sorted(history), key=lambda passes: history[passes][0], default=1)

    @contextmanager
    def paused(self) -> Iterator[None]:
        before = self.is_paused
        self.is_paused = True
        try:
            yield
        finally:
            self.is_paused = before

    # Events

    def note_new_parameters(self) -> None:
        if not any(p is self._watched for p in self._parameters()):
            self._gradient = None
            self.watch([p for p in self._parameters() if p.requires_grad])

    def note_forward(self, has_ddp: bool, is_synchronized: bool) -> None:
        """Call it before a forward pass of training.

        Args:
            is_synchronized: Whether DDP would average its gradients.
        """
        self.check_gradients()
        is_complete = self._backward_passes >= self.usual.backward_passes  # else reading would stall a GPU in vain
        if self._gradient is not None and is_complete and not self._gradient.any():  # set to zero in place
            self._gradient = None
            self.has_discarded = True
        self._all_forward += not self.is_paused
        self._ddp_passes += is_synchronized
        self._has_ddp = has_ddp
        self._is_synchronized = is_synchronized
        self.has_continued = True

    def _note_backward(self, gradient: Tensor) -> None:
        if not self.is_paused:
            self.check_gradients()
            self._gradient = gradient
            self._version = tensors.version(gradient)
            self._backward_passes += 1
            self.has_continued = True
            self._all_backward += 1
            self._collectives_at_pass = min(self._collectives_at_pass, self.collectives())

    def check_gradients(self) -> None:
        """Notice gradients that were discarded without the optimizer, as by `model.zero_grad()`."""
        if self._watched is not None and self._watched.grad is not self._gradient:
            self.note_discarded()

    def note_discarded(self) -> None:
        """Call it before the gradients are set to zero."""
        gradient = self._gradient
        self._gradient = None
        if gradient is not None:
            self.has_discarded = True
            if self._backward_passes >= self.usual.backward_passes and self._were_meant_for_step(gradient):
                self._rejections += 1
                self._backward_passes = 0
                self.has_continued = False

    def _were_meant_for_step(self, gradient: Tensor) -> bool:
        if self.usual.ddp_passes if self._recent else self._has_ddp:
            return self._is_synchronized
        is_clipped = tensors.version(gradient) != self._version
        gradients = [gradient, *(p.grad for p in self._parameters() if p.grad is not None)]
        return is_clipped or not all(g.sum().isfinite() for g in gradients)

    def note_other_step(self) -> None:
        """Call it when another optimizer has stepped: the last backward pass may have been for that one."""
        self._gradient = None

    def note_step(self, step: int, collectives_so_far: float) -> None:
        """Call it when the script begins a step."""
        collectives = collectives_so_far - self._collectives_at_step
        passes = self._passes()
        self._steps_by_passes[passes] = self._steps_by_passes.get(passes, (0, 0))[0] + 1, step
        self._steps += 1
        if self._steps == 2:  # the first step lacks the calls that follow a step
            self._recent.clear()
        self._recent.append(StepCounts(collectives, self._ddp_passes, self._rejections, self._backward_passes))
        self.usual = StepCounts(*map(min, zip(*self._recent, strict=True)))
        is_unused = self._watched is None or self._watched.grad is None
        if is_unused and (used := [p for p in self._parameters() if p.requires_grad and p.grad is not None]):
            self.watch(used)
        self.reset(collectives_so_far)

    def note_skipped(self, taken_at: Position) -> None:
        """Count from the position at which another script has taken the step that this one has skipped."""
        self._ddp_passes = max(0, self._ddp_passes - taken_at.ddp_passes)
        self._rejections = max(0, self._rejections - taken_at.rejections - 1)
        self._backward_passes *= self.has_gradients
        self._all_forward = self._all_backward = 0
        self._collectives_at_step = taken_at.collectives
        self._collectives_at_pass = math.inf
        self.has_discarded = bool(self._rejections or self._ddp_passes > 1)  # it may have skipped the next step, too

    def note_not_averaged(self) -> None:
        """Call it after a step that has not averaged. If other scripts took it after all, it counts as skipped."""
        self.has_discarded = True
        self._collectives_at_pass = self.collectives()
        self._collectives_at_step = -math.inf

    def watch(self, candidates: list[Tensor]) -> None:
        """Move the hook to the last of these parameters, or remove it."""
        if self._handle:
            self._handle.remove()
        self._watched = candidates[-1] if candidates else None
        self._handle = None if self._watched is None else hooks.after_gradient(self._watched, self._note_backward)
