"""A model's weights as rows of equal length, of which a few can be read or changed without touching the others."""

import math
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import product
from typing import NamedTuple

import torch
from torch import Tensor

from horovod_dpsgd.gossip.blocks import BLOCK_ELEMENTS, has_strides
from horovod_dpsgd.parameters import FlatParameters, scratch_elements

PADDING = 1e-30  # too small to matter, but not zero: chunks with dead weights are coded more coarsely


class _Slice(NamedTuple):
    """A part of a parameter, and where it lies among the chunks. All numbers but `parameter` count weights."""

    start: int
    parameter: int  # its index
    offset: int  # in the parameter
    size: int
    gap: int = 0  # the padding that follows it


class _Found(NamedTuple):
    """Flat views of the weights in some chunks, with those of their places in rows and of the padding between them."""

    pieces: list[Tensor]
    places: list[Tensor]
    gaps: list[Tensor]
    copies: dict[int, Tensor]  # which the pieces view in place of parameters with other strides


class Chunks:
    """The weights of each group of parameters, padded to whole chunks of `length` weights.

    Each parameter is cut into parts. First come the first parts of all parameters of a group, then the second ones, and
    so on. A run of chunks is then spread over all layers, which ends at a lower loss than averaging one layer after the
    other. Parts are contiguous, so a GPU copies many of them with one launch.

    groups: the indices of each group's parameters, with the number of parts.
    at_once: how many chunks to compute with at a time, to bound the memory.
    model_bytes: the size of the model on this device, if `parameters` are only a part of it.
    """

    def __init__(
        self,
        parameters: FlatParameters,
        groups: Sequence[tuple[Sequence[int], int]],
        length: int,
        device: torch.device,
        model_bytes: int = 0,
    ) -> None:
        self._parameters = parameters
        self.length = length
        self._slices: list[_Slice] = []
        self._end = 0
        for indices, parts in groups:
            for part, index in product(range(parts), indices):
                numel = parameters.parameters[index].numel()
                first, stop = (min(numel, math.ceil(numel / length) * k // parts * length) for k in (part, part + 1))
                if first < stop:
                    self._slices.append(_Slice(self._end, index, first, stop - first))
                    self._end += stop - first
            gap = -self._end % length
            if gap:
                self._slices[-1] = self._slices[-1]._replace(gap=gap)
                self._end += gap
        # On a CPU the temporary tensors should fit into the cache. On a GPU each pass costs launches
        on_gpu = scratch_elements(model_bytes or parameters.nbytes, torch.float32)
        self.at_once = max(1, (BLOCK_ELEMENTS // 4 if device.type == "cpu" else on_gpu) // length)

    def __len__(self) -> int:
        return self._end // self.length

    def spans(self) -> Iterator[tuple[int, slice]]:
        """Yield the index of a parameter, and a run of chunks that hold some of its weights, for all such runs."""
        for start, index, _, size, _ in self._slices:
            yield index, slice(start // self.length, (start + size - 1) // self.length + 1)

    @torch.no_grad()
    def read(self, weights: list[Tensor], *runs: slice) -> Tensor:
        """Return a copy [chunks, length] in float32 of these runs of chunks."""
        count = sum(run.stop - run.start for run in runs)
        rows = torch.empty(count, self.length, dtype=torch.float32, device=weights[0].device)
        found = self._find(weights, runs, rows)
        torch._foreach_copy_(found.places, found.pieces)
        if found.gaps:
            padding = _padding(self.length, rows.device)
            torch._foreach_copy_(found.gaps, [padding[: gap.numel()] for gap in found.gaps])
        return rows

    @torch.no_grad()
    def add(self, weights: list[Tensor], rows: Tensor, *runs: slice, alpha: float = 1) -> None:
        """Add alpha x rows to these runs of chunks of the weights, in place."""
        found = self._find(weights, runs, rows)
        torch._foreach_add_(found.pieces, found.places, alpha=alpha)
        for index, copy in found.copies.items():
            weights[index].copy_(copy)

    def _find(self, weights: list[Tensor], runs: Sequence[slice], rows: Tensor) -> _Found:
        pieces = []
        copies = dict[int, Tensor]()
        sizes: list[int] = []  # of the places and the gaps, in their order
        places = []  # their indices in `sizes`
        gaps = []
        for run in runs:
            low = run.start * self.length
            high = run.stop * self.length
            begin = bisect_left(self._slices, (low + 1,)) - 1
            end = bisect_left(self._slices, (high,))
            for start, index, offset, size, gap in self._slices[begin:end]:
                tensor = copies.get(index, weights[index])
                strides = self._parameters.strides[index]
                if not has_strides(tensor, strides):  # it has gaps, or the script has changed its memory format
                    tensor = copies[index] = tensor.new_empty_strided(tensor.shape, strides).copy_(tensor)
                first = max(low, start)
                count = min(high, start + size) - first
                offset += int(tensor.storage_offset()) + first - start
                pieces.append(tensor.as_strided((count,), (1,), offset))
                places.append(len(sizes))
                sizes.append(count)
                if gap and start + size < high:
                    gaps.append(len(sizes))
                    sizes.append(gap)
        parts = rows.view(-1).split_with_sizes(sizes)
        return _Found(pieces, [parts[i] for i in places], [parts[i] for i in gaps], copies)


@lru_cache
def _padding(length: int, device: torch.device) -> Tensor:
    return torch.full((length,), PADDING, dtype=torch.float32, device=device)
