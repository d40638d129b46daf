"""A model's weights as rows of equal length, of which a few can be read or changed without touching the others."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import groupby

import torch
from torch import Tensor

from horovod_dpsgd.gossip.blocks import BLOCK_ELEMENTS, has_strides
from horovod_dpsgd.parameters import FlatParameters, scratch_elements


class Chunks:
    """The parameters of each group, one after the other, padded with zeros to whole chunks of `length` weights.

    groups: a number for each parameter. at_once: how many chunks to compute with at a time, to bound the memory.
    """

    def __init__(self, parameters: FlatParameters, groups: Sequence[int], length: int) -> None:
        self._parameters, self.length = parameters, length
        self._order = sorted(range(len(groups)), key=groups.__getitem__)
        self._starts, self._end = [], 0
        for _, indices in groupby(self._order, key=groups.__getitem__):
            for index in indices:
                self._starts.append(self._end)
                self._end += parameters.parameters[index].numel()
            self._end += -self._end % length
        # On a CPU the temporary tensors should fit into the cache. On a GPU each pass costs launches
        on_gpu = scratch_elements(parameters.nbytes, torch.float32)
        self.at_once = max(1, (BLOCK_ELEMENTS // 4 if parameters.device.type == "cpu" else on_gpu) // length)

    def __len__(self) -> int:
        return self._end // self.length

    def read(self, weights: list[Tensor], chunks: slice) -> Tensor:
        """Return a copy [chunks, length] in float32."""
        rows = torch.zeros(chunks.stop - chunks.start, self.length, dtype=torch.float32, device=weights[0].device)
        with self._pieces(weights, chunks, rows) as (pieces, places):
            torch._foreach_copy_(places, pieces)
        return rows

    def add(self, weights: list[Tensor], chunks: slice, rows: Tensor, alpha: float) -> None:
        """Add alpha x rows to these chunks of the weights, in place."""
        with self._pieces(weights, chunks, rows, write_back=True) as (pieces, places):
            torch._foreach_add_(pieces, places, alpha=alpha)

    @contextmanager
    def _pieces(
        self, weights: list[Tensor], chunks: slice, rows: Tensor, write_back: bool = False
    ) -> Iterator[tuple[list[Tensor], list[Tensor]]]:
        """Yield the parts of the weights that lie in these chunks, and their places in `rows`, all as flat views."""
        low, high = chunks.start * self.length, chunks.stop * self.length
        pieces, places, copies = [], [], []
        for position in range(bisect_right(self._starts, low) - 1, bisect_left(self._starts, high)):
            index, start = self._order[position], self._starts[position]
            tensor, strides = weights[index].detach(), self._parameters.strides[index]
            if not has_strides(tensor, strides):  # it has gaps, or the script has changed its memory format
                copies.append((tensor, tensor.new_empty_strided(tensor.shape, strides).copy_(tensor)))
                tensor = copies[-1][1]
            first, last = max(low, start), min(high, start + tensor.numel())
            pieces.append(tensor.as_strided((tensor.numel(),), (1,))[first - start : last - start])
            places.append(rows.view(-1)[first - low : last - low])
        yield pieces, places
        for tensor, copy in copies if write_back else ():
            tensor.copy_(copy)
