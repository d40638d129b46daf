"""A codec turns weights into a message, and the messages of two learners into a correction of their weights:

    w_j <- w_j + sum_k T[j,k] d(m_j, m_k)        m = encode(w); d estimates w_k - w_j

Every codec has d(a, b) = -d(b, a). So what one learner gains its partner loses, and the mean of all weights is kept,
however coarse the messages are. Transports only move messages, and do not look into them.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from horovod_dpsgd.gossip.rounding import Rounding, comes_first
from horovod_dpsgd.parameters import ALIGNMENT, FlatParameters

HEADER_BYTES = 64  # that a transport may add to a message: the learning rate, and padding to a whole cache line
SAMPLED = 512  # weights from which the distance of two copies is estimated

Messages = Sequence[tuple[Tensor, float]]  # each partner's message, with its entry of the mixing matrix


class Codec(ABC):
    """Messages are tensors [numel] of `dtype`, on the device of the weights.

    is_whole: whether a message is a flat copy of all weights, which an exchange can mix in place.
    layout: identifies which weights a message holds, and in which form. None if it holds all, in their order.
    observed_updates: before how many of the updates that precede a message the codec wants to `observe` the weights.

    The methods take the number of the exchange, which must be equal on both partners. `weights` are the model's
    parameters, or other tensors of their shapes.
    """

    dtype: torch.dtype
    numel: int
    is_whole = False
    layout: int | None = None
    observed_updates = 0

    @property
    def nbytes(self) -> int:
        return self.numel * self.dtype.itemsize

    def start(self, weights: list[Tensor]) -> None:
        """Look at the weights with which the exchanges start or restart."""
        return None

    def observe(self, exchange: int, updates_before: int, weights: list[Tensor]) -> None:
        """Look at the weights this many updates before they are encoded for `exchange`."""
        return None

    @abstractmethod
    def encode(self, exchange: int, weights: list[Tensor], out: Tensor) -> Tensor:
        """Write the message to `out`, and return it."""

    @abstractmethod
    def correct(self, exchange: int, weights: list[Tensor], own: Tensor, others: Messages) -> None:
        """Add the correction to the weights. own: the message that this learner has sent."""

    def sample(self, message: Tensor) -> Tensor:
        """Return some of the weights in a message, or random projections of them."""
        return message[: self.numel : self.numel // SAMPLED | 1]

    def distance(self, own: Tensor, other: Tensor) -> float:
        """Estimate |w_k - w_j| / |w_j| from bytes in host memory that begin with the two messages. It may be NaN."""
        mine, theirs = (self.sample(data[: self.nbytes].view(self.dtype)).double() for data in (own, other))
        return float((theirs - mine).norm() / mine.norm())

    def distances(self) -> list[float]:
        """Return how far each tensor is from a partner's, as a root mean square. It is 0 if that is not known."""
        return []

    def expect(self, distances: Sequence[float]) -> None:
        """Prepare the first exchanges for learners that are this far apart already. See `distances`."""
        return None

    def state_dict(self) -> dict[str, Any]:
        """Return what this learner needs to resume exactly."""
        return {"layout": self.layout}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of `state_dict`. `state` may have other keys, or be that of another codec."""
        return None

    def wrote(self, state: dict[str, Any]) -> bool:
        """Return whether `state` is of a codec whose messages mean the same as this one's."""
        return state.get("layout") == self.layout


def message_bytes(weights: int, ratio: float, partners: int = 1) -> int:
    """Return the most that a message may hold with `compression=ratio`, if an exchange has so many partners."""
    nbytes = 4 * weights / ratio / partners - HEADER_BYTES
    return max(ALIGNMENT, int(nbytes // ALIGNMENT) * ALIGNMENT)


class CopyCodec(Codec):
    """All weights, as they are or rounded to bfloat16."""

    is_whole = True

    def __init__(self, parameters: FlatParameters, is_rounded: bool = False) -> None:
        self._parameters = parameters
        self.numel = parameters.numel
        self.dtype = torch.bfloat16 if is_rounded else parameters.dtype
        self._rounding = Rounding(parameters)

    def encode(self, exchange: int, weights: list[Tensor], out: Tensor) -> Tensor:
        return self._parameters.gather(weights, out)

    @torch.no_grad()
    def correct(self, exchange: int, weights: list[Tensor], own: Tensor, others: Messages) -> None:
        for message, share in others:
            change = self.change(own, message, share, comes_first(own, message))
            torch._foreach_add_(weights, self._parameters.views(change))

    def change(self, own: Tensor, other: Tensor, share: float, is_first: bool, start: int = 0) -> Tensor:
        """Return the correction for a part of two messages. It is 0 where one is not finite. See `Rounding.change`."""
        if self._rounding.is_needed:
            return self._rounding.change(own, other, share, is_first, start)
        return (other.to(self._parameters.dtype) - own).nan_to_num_(0, 0, 0).mul_(share)
