"""A model's weights as rows of equal length, of which a few can be read or changed without touching the others."""

import math
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import product

import torch
from torch import Tensor

from horovod_dpsgd.gossip.blocks import BLOCK_ELEMENTS, has_strides
from horovod_dpsgd.parameters import FlatParameters, scratch_elements

PADDING = 1e-30  # too small to matter, but not zero: chunks with dead weights are coded more coarsely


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
        self._slices: list[tuple[int, int, int, int]] = []  # a place here; a parameter's index, first weight and count
        self._end = 0
        for indices, parts in groups:
            for part, index in product(range(parts), indices):
                numel = parameters.parameters[index].numel()
                first, stop = (min(numel, math.ceil(numel / length) * k // parts * length) for k in (part, part + 1))
                if first < stop:
                    self._slices.append((self._end, index, first, stop - first))
                    self._end += stop - first
            self._end += -self._end % length
        # On a CPU the temporary tensors should fit into the cache. On a GPU each pass costs launches
        on_gpu = scratch_elements(model_bytes or parameters.nbytes, torch.float32)
        self.at_once = max(1, (BLOCK_ELEMENTS // 4 if device.type == "cpu" else on_gpu) // length)

    def __len__(self) -> int:
        return self._end // self.length

    def spans(self) -> Iterator[tuple[int, slice]]:
        """Yield the index of a parameter, and a run of chunks that hold some of its weights, for all such runs."""
        for start, index, _, size in self._slices:
            yield index, slice(start // self.length, (start + size - 1) // self.length + 1)

    @torch.no_grad()
    def read(self, weights: list[Tensor], chunks: slice) -> Tensor:
        """Return a copy [chunks, length] in float32."""
        count = chunks.stop - chunks.start
        rows = torch.full((count, self.length), PADDING, dtype=torch.float32, device=weights[0].device)
        pieces, places, _ = self._pieces(weights, chunks, rows)
        torch._foreach_copy_(places, pieces)
        return rows

    @torch.no_grad()
    def add(self, weights: list[Tensor], chunks: slice, rows: Tensor, alpha: float) -> None:
        """Add alpha x rows to these chunks of the weights, in place."""
        pieces, places, copies = self._pieces(weights, chunks, rows)
        torch._foreach_add_(pieces, places, alpha=alpha)
        for index, copy in copies.items():
            weights[index].copy_(copy)

    def _pieces(self, weights: list[Tensor], chunks: slice, rows: Tensor) -> tuple[list, list, dict[int, Tensor]]:
        """Return flat views of the weights in these chunks, their places in `rows`, and the copied weights."""
        low = chunks.start * self.length
        high = chunks.stop * self.length
        pieces = []
        places = []
        flat = rows.view(-1)
        copies = dict[int, Tensor]()
        begin, end = (bisect_left(self._slices, (place,)) for place in (low + 1, high))
        for start, index, offset, size in self._slices[begin - 1 : end]:
            tensor = copies.get(index, weights[index])
            strides = self._parameters.strides[index]
            if not has_strides(tensor, strides):  # it has gaps, or the script has changed its memory format
                tensor = copies[index] = tensor.new_empty_strided(tensor.shape, strides).copy_(tensor)
            first = max(low, start)
            last = min(high, start + size)
            offset += int(tensor.storage_offset()) + first - start
            pieces.append(tensor.as_strided((last - first,), (1,), offset))
            places.append(flat[first - low : last - low])
        return pieces, places, copies
