"""A model's weights in blocks that fit into the processor's cache.

Mixing may read and write weights several times: to convert a partner's, to take a difference, to sum. Done block by
block, the weights cross the memory bus only once, and what lies between is small.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

import torch
from torch import Tensor

from horovod_dpsgd.parameters import ALIGNMENT, FlatParameters

# Per thread: 2 MiB of float32. Blocks of a quarter of this size would stay in faster caches, but each block costs some
# 8 us of calls, in which no memory is read, and after which prefetching starts anew. Far larger blocks fit no cache.
BLOCK_ELEMENTS = 2**19


class Piece(NamedTuple):
    """The part of a parameter that belongs to one block.

    weights: a view of the parameter. Changing it changes the model.
    strides, offset: where the same numbers lie in the block's part of a flat buffer.
    """

    weights: Tensor
    strides: tuple[int, ...]
    offset: int


class Block:
    """Consecutive pieces of parameters, which are the elements [start, stop) of the flat buffer, with its padding."""

    def __init__(self, start: int, stop: int, pieces: Sequence[Piece]) -> None:
        self.start = start
        self.stop = stop
        self.pieces = pieces
        self.weights = [piece.weights for piece in pieces]

    def of(self, flat: Tensor) -> list[Tensor]:
        """Return the block's part of a flat buffer [numel], as views with the shapes of `weights`."""
        return self.split(flat[self.start : self.stop])

    def split(self, part: Tensor) -> list[Tensor]:
        """Return the same views of a buffer [stop - start] that holds only this block."""
        first = part.storage_offset()
        return [part.as_strided(weights.shape, strides, first + offset) for weights, strides, offset in self.pieces]


class Blocks:
    """A model's parameters, cut into blocks of up to `size` elements.

    size: by default it suits the number of threads that PyTorch has now.
    """

    def __init__(self, parameters: FlatParameters, size: int | None = None) -> None:
        self.parameters = parameters
        self.size = size or BLOCK_ELEMENTS * torch.get_num_threads()
        self._memory: list[tuple[int, tuple[int, ...]]] = []  # addresses and strides of the parameters in `_blocks`
        self._blocks: list[Block] = []

    def now(self) -> list[Block]:
        """Return the blocks, in the order of the flat buffer. Cut them again if a parameter has moved in memory."""
        memory = [(p.data_ptr(), p.stride()) for p in self.parameters.parameters]
        if memory != self._memory:
            self._blocks = self._cut()
            self._memory = memory
        return self._blocks

    def _cut(self) -> list[Block]:
        layout = self.parameters
        if any(p.device != layout.device for p in layout.parameters):
            raise RuntimeError(f"the model has moved from {layout.device}: move it before the optimizer is wrapped")
        line = ALIGNMENT // layout.dtype.itemsize
        sizes = [stop - start for start, stop in pairwise([*layout.offsets, layout.numel])]
        # The memory of such a parameter is in another order than the flat buffer, so it is only used as a whole
        uncut = [not has_strides(p, strides) for p, strides in zip(layout.parameters, layout.strides, strict=True)]
        blocks = []
        stop = 0
        for parts in cut(sizes, -(-self.size // line) * line, uncut):
            start = stop
            pieces = []
            for index, first, size in parts:
                p = layout.parameters[index].detach()
                weights = p if uncut[index] else p.as_strided((p.numel(),), (1,))[first : first + size]
                pieces.append(Piece(weights, layout.strides[index] if uncut[index] else (1,), stop - start))
                stop += size
            blocks.append(Block(start, stop, pieces))
        return blocks


def cut(sizes: list[int], block: int, uncut: list[bool]) -> list[list[tuple[int, int, int]]]:
    """Cut consecutive parameters of the given sizes into blocks of up to `block` elements.

    Each block is a list of (index of the parameter, first element, number of elements).
    uncut: whether a parameter must not be cut. If it does not fit, a new block begins; it may be larger than `block`.
    """
    blocks: list[list[tuple[int, int, int]]] = []
    free = 0
    for index, (size, whole) in enumerate(zip(sizes, uncut, strict=True)):
        first = 0
        while first < size:
            if free <= 0 or (whole and size > free):
                blocks.append([])
                free = block
            taken = size if whole else min(size - first, free)
            blocks[-1].append((index, first, taken))
            first += taken
            free -= taken
    return blocks


def has_strides(p: Tensor, strides: tuple[int, ...]) -> bool:
    """Return whether a tensor has these strides. The strides of dimensions of size 1 do not matter."""
    if p.stride() == strides:  # the usual case, at a tenth of the time
        return True
    return all(own == other or size == 1 for size, own, other in zip(p.shape, p.stride(), strides, strict=True))
