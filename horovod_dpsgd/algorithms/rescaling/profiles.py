"""Average with a partner how Adam's second moment is spread over a tensor's rows and columns.

A learner may not have seen a rare token or class for a long time, while its partners have. Such a token is a row of a
table, a column of a transposed one, or an element of a bias. A tensor's *profile* has the mean of the moment over each
row and over each column, relative to its mean over the whole tensor. So profiles do not depend on a learner's step
count, and averaging them leaves each learner its own level (see `horizon`). A profile takes one byte for each number.
"""

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from horovod_dpsgd.algorithms.rescaling.horizon import Moment
from horovod_dpsgd.algorithms.rescaling.signal import WINDOW
from horovod_dpsgd.gossip.rounding import GOLDEN_RATIO
from horovod_dpsgd.pytorch.devices import Readback
from horovod_dpsgd.pytorch.dtensor import count_ranks, is_sharded, local, part_of, sum_over_shards

# A model that is trained from scratch begins on a plateau, on which it stayed longer if profiles were averaged
FIRST_STEP = 200
MAX_BYTES = 2**19  # of a message, on average. Large models send the profiles of some of their tensors in turn
MAX_GROWTH = 2  # a row is multiplied by at most this, and the rest is added: the row of an unseen token is zero
# A profile is sent on a logarithmic scale. The code 0 stands for zero.
CODES_PER_OCTAVE = 5
CODE_OF_MEAN = 150
UNKNOWN_CODE = 255


class Message(NamedTuple):
    """The profiles that a learner sends at once.

    Attributes:
        subset: Which of the tensors it describes.
        codes: Their profiles, one after the other.
    """

    subset: int = 0
    codes: bytes = b""


class Means(NamedTuple):
    """The means over the rows and the columns of a subset's moments, on their way to the host."""

    subset: int
    moments: dict[int, Moment]
    values: Readback


def have_begun(step: int) -> bool:
    """Return whether profiles are measured and sent at this step of the job. A partner averages them a WINDOW later."""
    return step >= FIRST_STEP - WINDOW


class Profiles:
    """The profiles that a learner sends and has received.

    Args:
        bytes_per_weight: The most that a message may add to the traffic of all ranks of a learner, on average.

    Attributes:
        outgoing: The message for the next partner.
    """

    def __init__(self, bytes_per_weight: float) -> None:
        self._bytes_per_weight = bytes_per_weight
        self.outgoing = Message()
        self._received: dict[int, bytes] = {}  # by subset
        self._subset_count = 0

    def receive(self, message: Message) -> None:
        """Keep a partner's profiles until this learner next measures the same subset."""
        if message.codes and 0 <= message.subset < self._subset_count:
            self._received[message.subset] = message.codes

    def measure(self, moments: dict[int, Moment], number: int) -> Means | None:
        """Start what `average` needs, for this learner's `number`-th message. Collective among the ranks of shards."""
        parameters = [moment.parameter for moment in moments.values()]
        ranks = max(map(count_ranks, parameters))  # each rank of a sharded learner sends the whole message
        budget = min(MAX_BYTES, self._bytes_per_weight * sum(p.numel() for p in parameters) / ranks)
        self._subset_count = max(1, math.ceil(sum(sum(p.shape[:2]) for p in parameters) / budget))
        # Not simply in turn: with `local_steps`, the messages of some subsets would never be sent
        subset = int(number * GOLDEN_RATIO % 1 * self._subset_count)
        self.outgoing = Message()
        chosen = dict(list(moments.items())[subset :: self._subset_count])
        means = [_means(moment, axis) for _, moment, axis in _axes(chosen)]
        if not means:
            return None
        owners = [moment.parameter for _, moment, _ in _axes(chosen)]
        totals = sum_over_shards(torch.cat(means), owners, [len(mean) for mean in means])
        return Means(subset, chosen, Readback(totals))

    def average(self, measurement: Means, scales: dict[int, float]) -> bool:
        """Average with the profiles received, if any, and make the next message. Returns whether moments have changed.

        Args:
            measurement: The result of `measure`.
            scales: By which the moments have been multiplied since then.
        """
        positions, moments, axes = zip(*_axes(measurement.moments), strict=True)
        sizes = [moment.parameter.shape[axis] for moment, axis in zip(moments, axes, strict=True)]
        means = measurement.values.result()
        repeats = torch.tensor(sizes, device="cpu")
        levels = torch.stack([part.mean() for part in means.split(sizes)]).nan_to_num(math.nan, math.nan)
        own = means / levels.repeat_interleave(repeats)  # NaN where a moment is missing, zero or infinite
        target = own
        codes = self._received.pop(measurement.subset, b"")
        has_partner = len(codes) == len(own)
        if has_partner:
            other = _decoded(codes)
            target = torch.where(other.isnan(), own, (own + other) / 2)
            factors = (target / own).nan_to_num(1, MAX_GROWTH).clamp(max=MAX_GROWTH)
            levels *= levels.new_tensor([scales.get(i, 1.0) for i in positions])
            terms = ((target - MAX_GROWTH * own) * levels.repeat_interleave(repeats)).nan_to_num(0, 0, 0).clamp(min=0)
            changes = torch.stack([factors, terms]).to(moments[0].parameter.device, non_blocking=True)
            _apply(list(zip(moments, axes, changes.split(sizes, 1), strict=True)))
        self.outgoing = Message(measurement.subset, _encoded(target))
        return has_partner

    def state_dict(self) -> dict[str, Any]:
        return {
            "shares": self._subset_count,
            "outgoing": [self.outgoing.subset, _as_tensor(self.outgoing.codes)],
            "received": [[subset, _as_tensor(codes)] for subset, codes in self._received.items()],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        subset, codes = state["outgoing"]
        self._subset_count = state["shares"]
        self.outgoing = Message(subset, codes.numpy().tobytes())
        self._received = {subset: codes.numpy().tobytes() for subset, codes in state["received"]}


def _axes(moments: dict[int, Moment]) -> Iterator[tuple[int, Moment, int]]:
    """Yield each tensor with the axis of its rows, and of its columns. Those of a convolution are its channels."""
    return ((i, moment, axis) for i, moment in moments.items() for axis in range(min(2, moment.parameter.dim())))


def _means(moment: Moment, axis: int) -> Tensor:
    """Return the moment's mean for each index along an axis. Of a shard, return its contribution to these means."""
    p = moment.parameter
    if not moment.state:
        return torch.zeros(p.shape[axis], dtype=torch.float32, device=p.device)
    values = moment.for_sums()
    others = [other for other in range(p.dim()) if other != axis]
    if not is_sharded(p):
        return values.mean(others, dtype=torch.float32) if others else values.float()
    means = torch.zeros(p.shape[axis], dtype=torch.float32, device=p.device)
    if values.numel():
        sums = values.sum(others, keepdim=True, dtype=torch.float32) if others else values
        _along(means, p, axis).add_(sums, alpha=p.shape[axis] / p.numel())
    return means


def _along(vector: Tensor, p: Tensor, axis: int) -> Tensor:
    """Return the view of a vector along an axis of `p` that belongs to this rank's part, and broadcasts to it."""
    view = vector.view([-1 if other == axis else 1 for other in range(p.dim())])
    if not is_sharded(p):
        return view
    return part_of(view.expand(p.shape), p)[tuple(slice(None if other == axis else 1) for other in range(p.dim()))]


def _apply(changes: list[tuple[Moment, int, Tensor]]) -> None:
    """Multiply each moment along an axis by the first row of its change, and add the second."""
    vectors = []  # biases and norms are most of a model's tensors, and a GPU can take them all in two kernels
    for moment, axis, change in changes:
        if not moment.state:
            continue
        values = local(moment.values)
        if values.numel():
            factors, terms = (_along(row, moment.parameter, axis) for row in change)
            if values.dim() == 1:
                vectors.append((values, factors, terms))
            else:
                torch.addcmul(terms, values, factors, out=values)
    if vectors:
        all_values, all_factors, all_terms = zip(*vectors, strict=True)
        torch._foreach_mul_(all_values, all_factors)
        torch._foreach_add_(all_values, all_terms)


def _as_tensor(data: bytes) -> Tensor:
    return torch.tensor(np.frombuffer(data, np.uint8), device="cpu")


def _encoded(profile: Tensor) -> bytes:
    codes = (CODES_PER_OCTAVE * profile.log2() + CODE_OF_MEAN).round().clamp(0, UNKNOWN_CODE - 1)
    return codes.nan_to_num(UNKNOWN_CODE).to(torch.uint8).numpy().tobytes()


def _decoded(data: bytes) -> Tensor:
    codes = _as_tensor(data).float()
    profile = torch.exp2((codes - CODE_OF_MEAN) / CODES_PER_OCTAVE)
    return profile.where(codes > 0, 0).where(codes < UNKNOWN_CODE, math.nan)
