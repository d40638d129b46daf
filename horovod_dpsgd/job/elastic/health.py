"""Notice that this learner's weights have gone bad, before they reach a partner.

Each learner checks what it sends, so that one check serves every kind of exchange and the mean. Its last weights were
mixed with its partners', so weights that are far beyond those are far beyond the partners', too.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable
from typing import NamedTuple

import torch
from torch import Tensor

from horovod_dpsgd.job.elastic.network import Network

log = logging.getLogger(__name__)

JUMP = 100  # times the largest weight so far, or 1 if that is less


class Survey(NamedTuple):
    """The largest finite absolute value of some tensors, and how many of their numbers are infinite and NaN."""

    largest: float = 0.0
    infinite: int = 0
    nan: int = 0

    def is_as_finite_as(self, other: Survey) -> bool:
        return self.infinite <= other.infinite and self.nan <= other.nan


def survey(tensors: Iterable[Tensor]) -> Survey:
    """Takes one pass over the tensors if they are finite."""
    largest, infinite, nan = 0.0, 0, 0
    for tensor in tensors:
        if tensor.is_floating_point() and tensor.itemsize > 1 and tensor.numel() and not tensor.is_sparse:
            low, high = map(float, torch.aminmax(tensor.detach()))
            if not math.isfinite(high - low):
                infinite, nan = infinite + int(tensor.isinf().sum()), nan + int(tensor.isnan().sum())
                low, high = map(float, torch.aminmax(tensor.detach().nan_to_num(0, 0, 0)))
            largest = max(largest, -low, high)
    return Survey(largest, infinite, nan)


class Health:
    """Keeps `Status.is_healthy`. Once it is False, it stays so until `accept`."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._weights = self._buffers = Survey(math.inf)
        self._has_warned = False

    def accept(self, weights: Iterable[Tensor], buffers: Iterable[Tensor]) -> None:
        """Take these values for normal, as the infinities of a mask are. Weights that are NaN never are."""
        self._weights, self._buffers = survey(weights), survey(buffers)
        if self._network.status.is_healthy == bool(self._weights.nan):
            self._network.announce(is_healthy=not self._weights.nan)

    def check(self, weights: Iterable[Tensor], buffers: Iterable[Tensor] = ()) -> bool:
        """Return whether the weights may be sent."""
        status, usual = self._network.status, max(self._weights.largest, 1)
        if not status.is_healthy:
            return False
        now = survey(weights)
        is_finite = now.is_as_finite_as(self._weights) and survey(buffers).is_as_finite_as(self._buffers)
        if is_finite and now.largest <= JUMP * usual:
            self._weights = now._replace(largest=min(now.largest, 2 * usual))  # or an explosion could pass step by step
            return True
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "learner %d, step %d: its weights %s. It is left out of averages, and takes over the state of a "
                "healthy learner if there is one",
                status.place, status.step, f"have jumped to {now.largest:.2g}" if is_finite else "are not finite",
            )  # fmt: skip
        self._network.announce(is_healthy=False)
        return False
