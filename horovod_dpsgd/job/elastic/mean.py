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
import sys
import traceback
import zlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from horovod_dpsgd.job.coded_mean import AllToAll, CodedMean, segment_length
from horovod_dpsgd.job.codes import BYTES_PER_WEIGHT
from horovod_dpsgd.job.elastic.link import Message
from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.peer import Status
from horovod_dpsgd.job.elastic.swap import MEAN, Round, Swap, advance
from horovod_dpsgd.job.elastic.writer import Candidate

log = logging.getLogger(__name__)

ATTEMPTS = 4
# The tensor is averaged in this many segments, one after the other, so that the pieces in transit need little memory
SEGMENTS = 8
MIN_SEGMENT = 2**18  # elements


class MeanIndex(NamedTuple):
    """The position of a mean in a job. Learners meet in means of equal index, and wait for a learner at a lower one.

    Means of numbers that follow no mean of the weights, such as a loss in every step, are counted separately.
    Asynchronous learners take different numbers of them, which must not shift the means of the weights.

    Attributes:
        stop: The step after which the weights are averaged. An asynchronous job numbers its stops instead.
        calls: How many means this stop has had, beginning with that of the weights.
        end: In an asynchronous job, the step at which the last epoch or interval since that stop has ended. Learners
            take different numbers of batches in it, and begin to count anew here.
        batch: The number of the batch, since that stop or end, after which a metric such as the loss is averaged.
        metrics: How many means have followed that batch.
    """

    stop: int = 0
    calls: int = 0
    end: int = 0
    batch: int = 0
    metrics: int = 0

    @classmethod
    def last(cls, status: Status) -> MeanIndex:
        """Return the index of the last mean that a learner has begun."""
        return cls(*status.sent.get(MEAN, [])[: len(cls._fields)])

    def is_before_end(self, status: Status) -> bool:
        """Return whether this is a mean of numbers in an epoch that another learner has finished."""
        return not self.calls and self.end < self.last(status).end

    def next(self, is_of_weights: bool) -> MeanIndex:
        if is_of_weights or self.calls:
            return MeanIndex(self.stop, self.calls + 1)
        return self._replace(metrics=self.metrics + 1)


class MeanResult(NamedTuple):
    """The result of `mean`.

    Attributes:
        tensor: The mean [n] of the learners at `places`. If there are none, it is this learner's own tensor.
        members: The learners that have this mean. None for a mean of numbers that follows no mean of the weights.
    """

    tensor: Tensor
    places: list[int]
    members: list[Candidate] | None


class _AttemptFailed(Exception):
    """A message is missing, or its sender has heard another check-in."""


def mean(
    network: Network,
    flatten: Callable[[], Tensor],
    counts: bool = True,
    sizes: Sequence[int] = (),
    follows: Sequence[int] | None = None,
    has_fast_links: bool = False,
) -> MeanResult:
    """Average with the learners that make the same call after the same step.

    Args:
        flatten: Returns a new floating-point tensor [n] in host memory, which is overwritten. Called for each attempt.
        counts: Whether this learner's tensor is part of the mean. It receives the mean either way.
        sizes: The sizes of the tensors in it, if it is to travel as codes (see `coded_mean`).
        follows: None for weights. For numbers, the `places` of the last mean of the weights: learners that have
            evaluated different models do not average their metrics.
        has_fast_links: If all members pass True, it is sent exactly despite `sizes`.
    """
    index = MeanIndex.last(network.status).next(is_of_weights=follows is None)
    call = _Call(network, index, flatten(), counts, str(follows) if index.calls else "metric", has_fast_links)
    expected = set(network.training())
    is_finished = False
    for attempt in range(ATTEMPTS + 1):
        if call.check_in(attempt, is_finished):
            break
        if attempt:
            call.tensor = flatten()
        is_finished = call.by_pieces(attempt, sizes) if attempt < ATTEMPTS else call.by_pairs(attempt)
    members = call.agreeing_members() if index.calls else None
    advance(network, MEAN, [*index, ATTEMPTS + 2])
    # A learner that has finished the epoch has no loss for the batches that this one still takes
    expected -= {place for place, peer in network.training().items() if index.is_before_end(peer.status)}
    absent = sorted(expected - call.members.keys())
    if absent:
        log.warning("learner %d, step %d: this mean is without learners %s", call.place, network.status.step, absent)
    return MeanResult(call.tensor, call.counted, members)


def traffic(nbytes: float, learners: int) -> float:
    """Return the bytes that each learner sends, and receives, for a mean of this size."""
    return 2 * nbytes * (learners - 1) / learners


def meet(network: Network) -> None:
    """Wait for the learners that would take part in a mean now. This counts as a mean, but only does the check-in."""
    index = MeanIndex.last(network.status).next(is_of_weights=True)
    nothing = torch.empty(0, device="cpu")
    _Call(network, index, nothing, counts=False, kind="meeting").check_in(0, is_finished=False)


def _call_site() -> int:
    """Return a checksum of the lines of the script that have led here. Installed code may differ between hosts."""
    frames = traceback.walk_stack(sys._getframe())
    installed = (sys.prefix, sys.base_prefix, "<frozen")
    return hash(tuple(line for frame, line in frames if not frame.f_code.co_filename.startswith(installed)))


class _Call:
    """One learner's part in one mean.

    Attributes:
        members: What each learner has reported in the check-in, by place.
    """

    def __init__(
        self, network: Network, index: MeanIndex, tensor: Tensor, counts: bool, kind: str, has_fast_links: bool = False
    ) -> None:
        assert network.status.place is not None
        self._network = network
        self.place = network.status.place
        self.index = index
        self.tensor = tensor
        self._own = {
            "born": network.status.born,
            "candidate": list(Candidate.of(network.status)),
            "tensor": [len(tensor), str(tensor.dtype)],
            "counts": counts,
            "has_fast_links": has_fast_links,
            "kind": [kind, network.saving_what],
            "site": 0 if index.calls else _call_site(),
        }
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
        heard = {place: member for place, member in heard.items() if self._is_same_call(member)}
        self.members = {place: heard[place] for place in sorted(heard) if heard[place]["tensor"] == self._own["tensor"]}
        for place in heard.keys() - self.members.keys():
            log.warning("learner %d averages a tensor of another size or dtype: all must make the same calls", place)
        return False

    def _is_same_call(self, member: Any) -> bool:
        """Return whether another learner averages the same thing. An equal index does not prove that.

        The kinds differ if one learner still saves a checkpoint while the other evaluates. If the steps differ, one may
        average a loss and the other an accuracy, so the calls must come from the same lines of the script. At the same
        step the lines may differ, since a script may make one call from several branches.
        """
        is_same_step = Candidate(*member["candidate"]).step == self._network.status.step
        return bool(member["kind"] == self._own["kind"] and (is_same_step or member["site"] == self._own["site"]))

    def agreeing_members(self) -> list[Candidate]:
        """Return the members. With a quorum they are only those that name the same writer, so that no two can write.

        Learners that have lost links in the mean may have different members. The writer stays a member even if its
        vote is missing, or this learner could take its place.
        """
        members = {place: Candidate(*member["candidate"]) for place, member in self.members.items()}
        if self._network.options.quorum == 1:
            return list(members.values())
        vote = Message({"writer": min(members.values()).place})
        votes = Round(self._network, MEAN, [*self.index, ATTEMPTS + 1, 0], dict.fromkeys(members, vote)).messages()
        agreeing = [place for place, other in votes.items() if other.header["writer"] == vote.header["writer"]]
        return [members[place] for place in {self.place, vote.header["writer"], *agreeing}]

    def by_pieces(self, attempt: int, sizes: Sequence[int]) -> bool:
        """Overwrite the tensor with the mean, and return whether that has succeeded."""
        checksum = zlib.crc32(json.dumps(self.members).encode())
        rounds = itertools.count(1)
        if all(member["has_fast_links"] for member in self.members.values()):  # the checksum covers these, too
            sizes = ()

        def all_to_all(pieces: dict[int, Tensor]) -> dict[int, Tensor]:
            header = {"roll": checksum}
            is_bulk = bool(sizes)
            messages = {place: Message(header, piece.view(torch.uint8), is_bulk) for place, piece in pieces.items()}
            came = Round(self._network, MEAN, [*self.index, attempt, next(rounds)], messages).messages()
            if len(came) < len(self.members) - 1 or any(each.header["roll"] != checksum for each in came.values()):
                raise _AttemptFailed
            return {place: message.payload for place, message in came.items()}

        expected = traffic(BYTES_PER_WEIGHT * len(self.tensor) if sizes else self.tensor.nbytes, len(self.members))
        try:
            with self._network.downloading("a mean", self._network.training().values(), expected):
                if self.counted and len(self.members) > 1:
                    if sizes:
                        self._average_by_codes(all_to_all, sizes)
                    else:
                        self._average_exactly(all_to_all)
        except _AttemptFailed:
            return False
        return True

    def _average_by_codes(self, all_to_all: AllToAll, sizes: Sequence[int]) -> None:
        coded = CodedMean(self.place, list(self.members), self.counted, all_to_all)
        whole = range(len(self.tensor))
        length = segment_length(len(self.tensor))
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

        This is for learners that cannot agree on a check-in, as when two of them cannot reach each other. All add
        the tensors in the order of their places, so that those with the same members get the same bits.
        """
        places = self._network.options.places
        counted = self.counted
        total = torch.zeros_like(self.tensor, dtype=torch.promote_types(self.tensor.dtype, torch.float32))
        members = {}
        for other in range(places):
            # Both partners must use the same index, and a learner's indices must grow. The sum of the places does both
            index = [*self.index, attempt, self.place + other + 1]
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
