"""Collective operations on many tensors, in buckets that are small next to them."""

from collections.abc import Iterator, Sequence
from typing import TypeVar

import torch
from torch import Tensor

from horovod_dpsgd.gossip.blocks import cut
from horovod_dpsgd.parameters import copy_by_dtype

Item = TypeVar("Item")


def in_buckets(tensors: Sequence[Tensor], limit: int, dtype: torch.dtype, device: torch.device) -> Iterator[Tensor]:
    """Yield copies of the tensors' elements, at most `limit` at a time, and write back what the caller leaves there."""
    scratch = torch.empty(min(limit, sum(t.numel() for t in tensors)), dtype=dtype, device=device)
    for pieces in views_by_bucket(tensors, limit):
        sizes = [piece.numel() for piece in pieces]
        flat = scratch[: sum(sizes)]
        views = [part.view(piece.shape) for part, piece in zip(flat.split(sizes), pieces, strict=True)]
        torch._foreach_copy_(views, pieces)
        yield flat
        copy_by_dtype(pieces, views)


def views_by_bucket(tensors: Sequence[Tensor], limit: int) -> list[list[Tensor]]:
    """Return views of all elements of the tensors, in groups of at most `limit` elements."""
    # `data`, because a write that autograd counts would look like clipping to `script.passes`
    pieces = [piece for t in tensors for piece in _pieces(t.data, limit)]
    return grouped(pieces, [piece.numel() for piece in pieces], limit)


def grouped(items: Sequence[Item], sizes: list[int], limit: int) -> list[list[Item]]:
    """Return consecutive items in groups whose sizes add up to at most `limit`. A larger item is alone."""
    return [[items[index] for index, _, _ in block] for block in cut(sizes, limit, uncut=[True] * len(sizes))]


def _pieces(tensor: Tensor, limit: int) -> list[Tensor]:
    """Cut a tensor of any strides into views of at most `limit` elements."""
    if tensor.numel() <= limit:
        return [tensor]
    return [piece for half in tensor.squeeze(0).chunk(2) for piece in _pieces(half, limit)]
