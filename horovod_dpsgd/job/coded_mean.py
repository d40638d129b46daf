"""Average the learners' weights in the compressed form of `codes`: about a sixth of the bytes of an all-reduce.

Each learner owns a piece of the weights. It decodes the others' values of that piece against its own, and they decode
its mean against theirs (reduce-scatter and all-gather). All get the same bits, which differ from the exact mean by
about a tenth of a learner's distance from it.
"""

import json
import statistics
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Any, Literal

import torch
from torch import Tensor

from horovod_dpsgd.job import codes
from horovod_dpsgd.job.codes import Request
from horovod_dpsgd.pytorch.tensors import difference

MIN_WEIGHTS = 2**14  # for fewer, the added round trips would take longer than the bytes that codes save
SEGMENTS = 8
MIN_SEGMENT = 2**22  # weights
MAX_SEGMENT = 2**27  # weights
CODING_SECONDS = 2e-8  # for each weight: the CPU time that codes add to a mean
MIN_PROBED_WEIGHTS = 2**22  # fewer are coded in less time than it takes to judge a link

Coding = bool | Literal["auto"]  # whether a mean travels as codes. "auto": unless the links are faster than coding
AllToAll = Callable[[dict[int, Tensor]], dict[int, Tensor]]  # sends bytes to each other learner, and returns theirs
Chunks = dict[int, list[Tensor]]  # by learner
Requests = dict[int, list[tuple[int, Request]]]  # by learner, each with the index of its chunk


def is_worthwhile(numel: int, dtype: torch.dtype) -> bool:
    return numel >= MIN_WEIGHTS and dtype in codes.DTYPES


def segment_length(numel: int) -> int:
    """Return how many weights to average at a time. Long segments take more memory, and short ones more round trips."""
    return min(MAX_SEGMENT, max(MIN_SEGMENT, numel // SEGMENTS + 1))


class CodedMean:
    """Averages weights over any transport.

    Args:
        rank: This learner's rank.
        members: All learners that get the mean.
        counted: Those whose weights are part of it.
    """

    def __init__(self, rank: int, members: Sequence[int], counted: Sequence[int], all_to_all: AllToAll) -> None:
        self._rank = rank
        self._members = members
        self._counted = counted
        self._all_to_all = all_to_all
        self._others = [k for k in members if k != rank]

    def average_(self, flat: Tensor, sizes: Sequence[int], segment: range) -> None:
        """Overwrite a segment of `flat` [n], in host memory, with its mean. Collective.

        Args:
            sizes: The sizes of the tensors in `flat`.
        """
        ends = list(accumulate(sizes))
        count = len(self._counted)

        def chunks(start: int, stop: int) -> list[Tensor]:
            edges = sorted({start, stop, *(end for end in ends if start < end < stop)})
            return [chunk for a, b in pairwise(edges) for chunk in flat[a:b].split(codes.CHUNK)]

        bounds = pairwise(segment.start + len(segment) * index // count for index in range(count + 1))
        pieces = {k: chunks(*next(bounds)) if k in self._counted else [] for k in self._members}
        sketches = self._share_sketches(pieces)
        self._gather(pieces, self._reduce(pieces, sketches), sketches)

    def _share_sketches(self, pieces: Chunks) -> list[dict[int, Tensor]]:
        """Return every learner's sketch of each chunk that this one owns."""
        own = {k: _joined([codes.sketch(chunk) for chunk in chunks]) for k, chunks in pieces.items()}
        received = {self._rank: own.pop(self._rank)} | self._all_to_all(own)
        rows = {k: payload.split(4 * codes.SKETCH) for k, payload in received.items()}
        return [{k: rows[k][index].view(torch.float32) for k in rows} for index in range(len(pieces[self._rank]))]

    def _distances(self, sketches: dict[int, Tensor], center: Tensor) -> tuple[dict[int, float], float]:
        """Return each learner's distance from a sketch, and the usual one, which a few outliers do not raise."""
        distances = {k: float(sketch.dist(center)) for k, sketch in sketches.items()}
        counted = [distances[k] for k in self._counted]
        return distances, min(max(counted), 2 * statistics.median(counted)) or max(counted)

    def _reduce(self, pieces: Chunks, sketches: list[dict[int, Tensor]]) -> list[Tensor]:
        """Return the means of this learner's chunks."""
        own = pieces[self._rank]
        requests: Requests = {k: [] for k in self._others}
        for index, of_chunk in enumerate(sketches):
            center = torch.stack([of_chunk[k] for k in self._counted]).mean(0)
            distances, _ = self._distances(of_chunk, of_chunk[self._rank])
            limit = 2 * self._distances(of_chunk, center)[1]  # or an owner that is an outlier would get coarse values
            for k in requests.keys() & self._counted:
                request = codes.plan(own[index], float(center.norm()), min(distances[k], limit), distances[k])
                requests[k].append((index, request))
        # Differences are summed, so that a weight that is equal on all learners keeps its value
        sums = [torch.zeros_like(chunk, dtype=torch.float32) for chunk in own]
        for _, index, values in self._fetch(requests, dict.fromkeys(self._others, own), pieces):
            sums[index] += difference(values, own[index])
        return [total.div_(len(self._counted)).add_(chunk) for total, chunk in zip(sums, own, strict=True)]

    def _gather(self, pieces: Chunks, means: list[Tensor], sketches: list[dict[int, Tensor]]) -> None:
        """Overwrite all pieces with their owners' means, rounded to one grid for all receivers."""
        plans: Requests = {k: [] for k in self._members}
        for index, mean in enumerate(means):
            distances, usual = self._distances(sketches[index], center := codes.sketch(mean))
            for k, distance in distances.items():
                plans[k].append((index, codes.plan(mean, float(center.norm()), usual, distance)))
        for index, request in plans.pop(self._rank):
            pieces[self._rank][index].copy_(codes.rounded(means[index], request.grid))
        requests = {k: _parsed(plan) for k, plan in self._share(plans).items()}
        for k, index, values in self._fetch(requests, pieces, dict.fromkeys(self._others, means)):
            pieces[k][index].copy_(values)

    def _fetch(self, requests: Requests, similar: Chunks, offered: Chunks) -> Iterator[tuple[int, int, Tensor]]:
        """Yield each answer's sender, chunk and values, and answer the others' requests, until nobody has any left.

        Args:
            similar: What each learner's answers are decoded against.
            offered: What each learner's requests refer to.
        """
        while True:
            is_done = not any(requests.values())
            asked = self._share({k: {"requests": requests[k], "is_done": is_done} for k in self._others})
            if is_done and all(message["is_done"] for message in asked.values()):
                return
            answers = self._all_to_all({k: _answer(offered[k], asked[k]["requests"]) for k in asked})
            for k in self._others:
                answered = requests[k]
                requests[k] = []
                payloads = answers.pop(k).split([request.nbytes(similar[k][index]) for index, request in answered])
                for (index, request), payload in zip(answered, payloads, strict=True):
                    values, retry = codes.decode(payload, similar[k][index], request)
                    requests[k] += [(index, retry)] if retry else []
                    yield k, index, values

    def _share(self, messages: dict[int, Any]) -> dict[int, Any]:
        texts = {k: bytearray(json.dumps(message).encode()) for k, message in messages.items()}
        received = self._all_to_all({k: torch.frombuffer(text, dtype=torch.uint8) for k, text in texts.items()})
        return {k: json.loads(payload.numpy().tobytes()) for k, payload in received.items()}


def _parsed(requests: list[Any]) -> list[tuple[int, Request]]:
    return [(index, Request(*fields)) for index, fields in requests]


def _answer(chunks: list[Tensor], requests: list[Any]) -> Tensor:
    return _joined([codes.encode(chunks[index], request) for index, request in _parsed(requests)])


def _joined(parts: list[Tensor]) -> Tensor:
    return torch.cat(parts).view(torch.uint8) if parts else torch.empty(0, dtype=torch.uint8, device="cpu")
