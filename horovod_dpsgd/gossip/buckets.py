"""Collective operations on many tensors, in buckets that are small next to them."""

import math
from collections.abc import Callable, Iterator, Sequence
from itertools import zip_longest
from typing import NamedTuple, Self

import torch
from torch import Tensor

from horovod_dpsgd.gossip.blocks import cut
from horovod_dpsgd.job.groups import Done, Group
from horovod_dpsgd.parameters import ALIGNMENT, copy_by_dtype


def in_buckets(tensors: Sequence[Tensor], limit: int, dtype: torch.dtype, device: torch.device) -> Iterator[Tensor]:
    """Yield copies of the tensors' elements, at most `limit` at a time, and write back what the caller leaves there."""
    scratch = torch.empty(min(limit, _numel(tensors)), dtype=dtype, device=device)
    for pieces in views_by_bucket(tensors, limit):
        sizes = [piece.numel() for piece in pieces]
        flat = scratch[: sum(sizes)]
        views = [part.view(piece.shape) for part, piece in zip(flat.split(sizes), pieces, strict=True)]
        torch._foreach_copy_(views, pieces)
        yield flat
        copy_by_dtype(pieces, views)


class RowGathering:
    """Overwrites the tensors of `rows[k]` with those of rank k, on all ranks of a group.

    It keeps its views of the rows, since making them takes longer than launching the copies.

    Args:
        rows: One-dimensional tensors for each rank.
        limit: About how many elements of all rows together are gathered at a time.
        dtype: The type in which they are sent.
        group: The ranks.
    """

    def __init__(self, rows: Sequence[Sequence[Tensor]], limit: int, dtype: torch.dtype, group: Group) -> None:
        self._dtype = dtype
        self._group = group
        self._ranks = len(rows)
        self._width = _aligned(min(max(map(_numel, rows)), limit // len(rows)))
        buckets_by_rank = [_full_buckets(row, self._width) for row in rows]
        self._rounds = [_Round.of(each, group.rank) for each in zip_longest(*buckets_by_rank, fillvalue=list[Tensor]())]

    def run(self, wait: Callable[[Done], None]) -> None:
        """Collective. `wait` waits for an all-gather."""
        scratch = torch.empty(self._ranks * self._width, dtype=self._dtype, device=self._group.device)
        with self._group.in_sequence(wait) as finish:
            for each in self._rounds:
                table = scratch[: sum(each.sizes)]
                parts = table.split_with_sizes(each.sizes)
                copy_by_dtype([parts[index] for index in each.own], list(each.own.values()))
                finish(self._group.all_gather(table.view(self._ranks, -1)))
                copy_by_dtype(list(each.others.values()), [parts[index] for index in each.others])


class _Round(NamedTuple):
    """One all-gather, of a table with a row for each rank.

    Attributes:
        sizes: Those of the table's parts: each rank's tensors, and then the rest of its row.
        own: This rank's tensors, by the index of their part.
        others: The same for the other ranks.
    """

    sizes: list[int]
    own: dict[int, Tensor]
    others: dict[int, Tensor]

    @classmethod
    def of(cls, buckets: Sequence[list[Tensor]], own_rank: int) -> Self:
        width = _aligned(max(map(_numel, buckets)))
        result = cls([], {}, {})
        for rank, pieces in enumerate(buckets):
            tensors = result.own if rank == own_rank else result.others
            tensors.update(enumerate(pieces, start=len(result.sizes)))
            result.sizes.extend(map(len, pieces))
            result.sizes.append(width - _numel(pieces))
        return result


def _full_buckets(flat_tensors: Sequence[Tensor], size: int) -> list[list[Tensor]]:
    """Like `views_by_bucket`, but each group except the last has exactly `size` elements."""
    lengths = [len(t) for t in flat_tensors]
    buckets = []
    for block in cut(lengths, size, uncut=[False] * len(lengths)):
        buckets.append([flat_tensors[index].data.narrow(0, first, count) for index, first, count in block])
    return buckets


def _numel(tensors: Sequence[Tensor]) -> int:
    return sum(t.numel() for t in tensors)


def _aligned(length: int) -> int:
    """Round a length up, so that every row begins at an address from which a GPU copies at full speed."""
    return max(1, math.ceil(length / ALIGNMENT)) * ALIGNMENT


def views_by_bucket(tensors: Sequence[Tensor], limit: int) -> list[list[Tensor]]:
    """Return views of all elements of the tensors, in groups of at most `limit` elements."""
    # `data`, because a write that autograd counts would look like clipping to `script.passes`
    pieces = [piece for t in tensors for piece in _pieces(t.data, limit)]
    return grouped(pieces, [piece.numel() for piece in pieces], limit)


def grouped[Item](items: Sequence[Item], sizes: list[int], limit: int) -> list[list[Item]]:
    """Return consecutive items in groups whose sizes add up to at most `limit`. A larger item is alone."""
    return [[items[index] for index, _, _ in block] for block in cut(sizes, limit, uncut=[True] * len(sizes))]


def _pieces(tensor: Tensor, limit: int) -> list[Tensor]:
    """Cut a tensor of any strides into views of at most `limit` elements."""
    if tensor.numel() <= limit:
        return [tensor]
    return [piece for half in tensor.squeeze(0).chunk(2) for piece in _pieces(half, limit)]
