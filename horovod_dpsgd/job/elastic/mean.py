"""Average a tensor over the training learners. Each sends less than twice its size, for any number of learners.

An attempt begins with a check-in. Each learner that has answered then averages one piece of everybody's tensor, and
sends that mean to all (reduce-scatter and all-gather). Learners need not have heard the same answers, so every piece
carries a checksum of its sender's check-in, and a piece that is missing or has another checksum fails the attempt. A
finished attempt is therefore the mean of the same learners in all its elements, with the same bits on all of them.

The next check-in says who has finished. If one has not, all repeat the attempt with the learners that are left.
"""

import itertools
import json
import logging
import zlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from horovod_dpsgd.job.coded_mean import AllToAll, CodedMean, segment_length
from horovod_dpsgd.job.codes import BYTES_PER_WEIGHT
from horovod_dpsgd.job.elastic.link import Message
from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.swap import MEAN, Round, Swap, advance

log = logging.getLogger(__name__)

ATTEMPTS = 4
# The tensor is averaged in this many segments, one after the other, so that the pieces in transit need little memory
SEGMENTS, MIN_SEGMENT = 8, 2**18  # elements


class Mean(NamedTuple):
    """The result of `mean`.

    tensor: the mean [n] of the learners at `places`. If there are none, it is this learner's own tensor.
    writers: the places of the learners that have this mean and may write it, in the order in which they have joined.
    """

    tensor: Tensor
    places: list[int]
    writers: list[int]


class _AttemptFailed(Exception):
    """A message is missing, or its sender has heard another check-in."""


def mean(
    network: Network,
    flatten: Callable[[], Tensor],
    counts: bool = True,
    sizes: Sequence[int] = (),
    has_fast_links: bool = False,
) -> Mean:
    """Average with the learners that make the same call after the same step.

    flatten: returns a new floating-point tensor [n] in host memory, which is overwritten. Called for each attempt.
    counts: whether this learner's tensor is part of the mean. It receives the mean either way.
    sizes: of the tensors in it, if it is to travel as codes (see `coded_mean`).
    has_fast_links: if all members pass True, it is sent exactly despite `sizes`.
    """
    step, calls, *_ = network.status.sent.get(MEAN, [-1, 0])
    call = _Call(network, [step, calls + 1], flatten(), counts, has_fast_links)
    expected = set(network.training())
    is_finished = False
    for attempt in range(ATTEMPTS + 1):
        if call.check_in(attempt, is_finished):
            break
        if attempt:
            call.tensor = flatten()
        is_finished = call.by_pieces(attempt, sizes) if attempt < ATTEMPTS else call.by_pairs(attempt)
    advance(network, MEAN, [*call.index, ATTEMPTS + 1])
    if absent := sorted(expected - call.members.keys()):
        log.warning("learner %d, step %d: this mean is without learners %s", call.place, network.status.step, absent)
    writers = [place for place, member in call.members.items() if member["counts"] or member["is_healthy"]]
    return Mean(call.tensor, call.counted, sorted(writers, key=lambda place: call.members[place]["generation"]))


def traffic(nbytes: float, learners: int) -> float:
    """Return the bytes that each learner sends, and receives, for a mean of this size."""
    return 2 * nbytes * (learners - 1) / learners


def meet(network: Network) -> None:
    """Wait for the learners that would take part in a mean now. This counts as a mean, but only does the check-in."""
    step, calls, *_ = network.status.sent.get(MEAN, [-1, 0])
    _Call(network, [step, calls + 1], torch.empty(0, device="cpu"), counts=False).check_in(0, is_finished=False)


class _Call:
    """One learner's part in one mean. members: what each learner has reported in the check-in, by place."""

    def __init__(
        self, network: Network, index: list[int], tensor: Tensor, counts: bool, has_fast_links: bool = False
    ) -> None:
        assert network.status.place is not None
        self._network, self.place, self.index, self.tensor = network, network.status.place, index, tensor
        self._own = {"born": network.status.born, "tensor": [len(tensor), str(tensor.dtype)], "counts": counts}
        self._own |= {"is_healthy": network.status.is_healthy, "is_saving": network.is_saving}
        self._own["generation"] = network.status.generation
        self._own["has_fast_links"] = has_fast_links
        self.members: dict[int, Any] = {}

    @property
    def counted(self) -> list[int]:
        return [place for place, member in self.members.items() if member["counts"]]

    def check_in(self, attempt: int, is_finished: bool) -> bool:
        """Return whether all have finished the previous attempt. If not, note the members of this one."""
        places = self.members if is_finished else range(self._network.options.places)
        message = Message({"member": self._own, "is_finished": is_finished})
        round_ = Round(self._network, MEAN, [*self.index, attempt, 0], dict.fromkeys(places, message))
        if not attempt:
            self._network.announce()  # asynchronous learners join a mean when they see one begin
        answers = {place: answer.header for place, answer in round_.messages().items()}
        if is_finished and all(answer["is_finished"] for answer in answers.values()):
            return True
        heard = {place: answer["member"] for place, answer in answers.items()} | {self.place: self._own}
        # A learner that is late may still make up for a checkpoint while the others are in the script's own means
        heard = {place: member for place, member in heard.items() if member["is_saving"] == self._own["is_saving"]}
        self.members = {place: heard[place] for place in sorted(heard) if heard[place]["tensor"] == self._own["tensor"]}
        for place in heard.keys() - self.members.keys():
            log.warning("learner %d averages a tensor of another size or dtype: all must make the same calls", place)
        return False

    def by_pieces(self, attempt: int, sizes: Sequence[int]) -> bool:
        """Overwrite the tensor with the mean, and return whether that has succeeded."""
        checksum, rounds = zlib.crc32(json.dumps(self.members).encode()), itertools.count(1)
        if all(member.get("has_fast_links") for member in self.members.values()):  # the checksum covers these, too
            sizes = ()

        def all_to_all(pieces: dict[int, Tensor]) -> dict[int, Tensor]:
            header, is_bulk = {"roll": checksum}, bool(sizes)
            messages = {place: Message(header, piece.view(torch.uint8), is_bulk) for place, piece in pieces.items()}
            came = Round(self._network, MEAN, [*self.index, attempt, next(rounds)], messages).messages()
            if len(came) < len(self.members) - 1 or any(each.header["roll"] != checksum for each in came.values()):
                raise _AttemptFailed
            return {place: message.payload for place, message in came.items()}

        expected = traffic(BYTES_PER_WEIGHT * len(self.tensor) if sizes else self.tensor.nbytes, len(self.members))
        try:
            with self._network.downloading("a mean", self._network.training().values(), expected):
                if self.counted and len(self.members) > 1:
                    self._average_by_codes(all_to_all, sizes) if sizes else self._average_exactly(all_to_all)
        except _AttemptFailed:
            return False
        return True

    def _average_by_codes(self, all_to_all: AllToAll, sizes: Sequence[int]) -> None:
        coded = CodedMean(self.place, list(self.members), self.counted, all_to_all)
        whole, length = range(len(self.tensor)), segment_length(len(self.tensor))
        for start in whole[::length]:
            coded.average_(self.tensor, sizes, whole[start : start + length])

    def _average_exactly(self, all_to_all: AllToAll) -> None:
        for segment in self.tensor.split(max(MIN_SEGMENT, len(self.tensor) // SEGMENTS + 1)):
            pieces = dict(zip(self.members, segment.tensor_split(len(self.members)), strict=True))
            own = pieces[self.place]
            came = all_to_all(pieces) | {self.place: own}
            _average_into(own, [came.pop(place).view(own.dtype) for place in self.counted])
            came = all_to_all(dict.fromkeys(pieces, own))
            for place in list(came):
                pieces[place].copy_(came.pop(place).view(own.dtype))

    def by_pairs(self, attempt: int) -> bool:
        """Swap whole tensors with one member after the other, and average those that come.

        This is for learners that cannot agree on a check-in, as when two of them cannot reach each other.
        """
        places, counted = self._network.options.places, self.counted
        total, members = torch.zeros_like(self.tensor, dtype=torch.promote_types(self.tensor.dtype, torch.float32)), {}
        for number in range(places):
            other = (number - self.place) % places
            index = [*self.index, attempt, number + 1]
            came = Swap(self._network, MEAN, index, self.tensor, self.members.keys() & {other}).wait()
            if other in came or other == self.place:
                members[other] = self.members[other]
                if other in counted:
                    total += came.pop(other, self.tensor)
        self.members = dict(sorted(members.items()))
        if self.counted:
            self.tensor.copy_(total.div_(len(self.counted)))
        return True


def _average_into(result: Tensor, pieces: list[Tensor]) -> None:
    """Sum in float64, in blocks that need little memory. `result` may be one of the pieces."""
    size = MIN_SEGMENT // len(pieces) + 1
    for block, *blocks in zip(*(tensor.split(size) for tensor in (result, *pieces)), strict=True):
        block.copy_(torch.stack(blocks).mean(0, dtype=torch.float64))
