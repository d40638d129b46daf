"""Warn if learners that exchange compressed weights keep moving apart."""

import logging
import math
from collections.abc import Callable

import torch
from torch import Tensor

from horovod_dpsgd.pytorch.devices import Readback

log = logging.getLogger(__name__)

RUNAWAY = 30  # times the usual distance


class RunawayCheck:
    """Warns once if the largest distance far exceeds the usual one, and also the size that the weights had at first.

    interval: the exchanges between two checks. Each judges the numbers of the last, which a GPU has long copied.
    """

    def __init__(self, interval: int) -> None:
        self._interval = interval
        self._exchanges = 0
        self._usual = 0.0
        self._readback: Readback | None = None

    def note(self, measure: Callable[[], tuple[Tensor, Tensor]]) -> None:
        """Count an exchange. `measure` returns the largest distance, and a sample of the weights."""
        self._exchanges += 1
        if self._exchanges % self._interval:
            return
        if self._readback:
            distance = float(self._readback.result()[0])
            weights = self._readback.result()[1:]
            usual = self._usual or max(distance, float(weights.abs().nanmedian()) / RUNAWAY)
            # The usual distance may grow with the third power of time, as in a warm-up with momentum
            self._usual = max(usual, min(distance, usual * (1 + self._interval / self._exchanges) ** 3))
            if distance > RUNAWAY * usual:
                self._usual = math.inf
                log.warning(
                    "learners are moving apart: with compression, some weights differ by %.2g between partners, "
                    "instead of at most %.2g. Lower the value of compression, or with SGD the learning rate",
                    distance, usual,
                )  # fmt: skip
        self._readback = Readback(torch.cat([numbers.flatten() for numbers in measure()]))
