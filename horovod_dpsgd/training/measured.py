"""Record the losses and times of a learner's steps."""

import math
import time
from array import array
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor

from horovod_dpsgd.pytorch import timeline


class StepRecord:
    """One learner's steps since the run was started or resumed.

    Attributes:
        step_seconds, exposed_seconds: Of each step, how long it took, and how much of that was communication that was
            not hidden behind computation.
        waited_seconds: The time spent waiting for the other learners, between steps.
    """

    def __init__(self) -> None:
        self.step_seconds = array("d")
        self.exposed_seconds = array("d")
        self.waited_seconds = 0.0
        self._losses: list[tuple[int, Tensor]] = []  # since they were last taken, with the step they belong to
        self._step_began = 0.0

    def begin_step(self) -> None:
        """Call it before the batch is loaded, which is a part of the step."""
        self._step_began = time.perf_counter()

    def end_step(self, step: int, loss: Tensor, exposed: float) -> None:
        self._losses.append((step, loss))
        self.step_seconds.append(time.perf_counter() - self._step_began)
        self.exposed_seconds.append(exposed)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Time spent inside the block is no part of the current step."""
        start = time.perf_counter()
        yield
        self._step_began += time.perf_counter() - start

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Time spent inside the block is time waited for others."""
        start = time.perf_counter()
        with timeline.section("waiting_for_partners"):
            yield
        self.waited_seconds += time.perf_counter() - start

    def take_losses(self, first: int, end: int) -> tuple[Tensor, dict[str, float]]:
        """Return this learner's sum of losses for each of the steps `first` to `end` - 1, and its median times.

        The sums are in float64; the times are NaN if it took no step in that range. The stored losses are cleared.
        """
        steps, losses, times = self.take()
        sums = torch.zeros(end - first, dtype=torch.float64)
        return sums.index_add_(0, torch.tensor(steps, dtype=torch.int64) - first, losses), times

    def take(self) -> tuple[list[int], Tensor, dict[str, float]]:
        """Return the steps since the last call, their losses in float64, and their median times."""
        taken = self._losses
        self._losses = []
        losses = torch.stack([loss for _, loss in taken]) if taken else torch.empty(0)
        new = slice(len(self.step_seconds) - len(taken), None)
        times = {
            "step_seconds": median(self.step_seconds[new]),
            "exposed_communication_seconds": median(self.exposed_seconds[new]),
        }
        return [step for step, _ in taken], losses.double().cpu(), times


def median(values: Sequence[float]) -> float:
    """The median; NaN of no values."""
    return float(np.median(values)) if len(values) else math.nan


def mean(values: list[float]) -> float:
    """The mean of the values that are not NaN: of the learners that took a step."""
    numbers = [value for value in values if not math.isnan(value)]
    return float(np.mean(numbers)) if numbers else math.nan
