"""A model's weights in blocks that fit into the processor's cache.

Mixing may read and write weights several times: to convert a partner's, to take a difference, to sum. Done block by
block, the weights cross the memory bus only once, and what lies between is small.

Elements are counted in two ways. `Block.start` and `Block.stop` count in the flat buffer of `FlatParameters`, in which
each parameter is padded to whole cache lines. `Piece.start` and `Piece.stop` count in the memory of one parameter.
"""

from __future__ import annotations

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
    """The part of a parameter that belongs to one block: elements [start, stop), in the order of its memory.

    padding: the number of unused elements that follow it in the flat buffer.
    strides: the parameter's strides in the flat buffer, if its own differ; None if they are equal. A parameter whose
        strides differ is never cut.
    """

    parameter: Tensor
    start: int
    stop: int
    padding: int
    strides: tuple[int, ...] | None

    @classmethod
    def of(cls, p: Tensor, first: int, size: int, strides: tuple[int, ...] | None) -> Piece:
        """Return the piece for `size` elements of the flat buffer, of which the last may be padding."""
        stop = min(first + size, p.numel())
        return cls(p, first, stop, first + size - stop, strides)

    def weights(self) -> Tensor:
        """Return the piece as a view of the parameter: changing it changes the model."""
        p = self.parameter.detach()
        return p.as_strided((p.numel(),), (1,))[self.start : self.stop] if self.strides is None else p


class Block:
    """Consecutive pieces of parameters, which are the elements [start, stop) of the flat buffer.

    weights: views of the parameters, one for each piece. Changing them changes the model.
    """

    def __init__(self, start: int, pieces: Sequence[Piece]) -> None:
        self.pieces = pieces
        self._sizes = [size for piece in pieces for size in (piece.stop - piece.start, piece.padding)]
        self.start, self.stop = start, start + sum(self._sizes)
        self.weights = [piece.weights() for piece in pieces]

    def of(self, flat: Tensor) -> list[Tensor]:
        """Return the block's part of a flat buffer [numel], as views with the shapes of `weights`."""
        return self.split(flat[self.start : self.stop])

    def split(self, part: Tensor) -> list[Tensor]:
        """Return the same views of a buffer [stop - start] that holds only this block."""
        views = part.split_with_sizes(self._sizes)[::2]  # without the padding
        return [
            view
            if piece.strides is None
            else view.as_strided(piece.parameter.shape, piece.strides, view.storage_offset())
            for piece, view in zip(self.pieces, views, strict=True)
        ]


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
        strides = [
            None if has_strides(p, in_buffer) else in_buffer
            for p, in_buffer in zip(layout.parameters, layout.strides, strict=True)
        ]
        uncut = [differing is not None for differing in strides]
        blocks: list[Block] = []
        for parts in cut(sizes, -(-self.size // line) * line, uncut):
            pieces = [Piece.of(layout.parameters[i], first, size, strides[i]) for i, first, size in parts]
            blocks.append(Block(blocks[-1].stop if blocks else 0, pieces))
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
            left = size - first
            if free <= 0 or (whole and left > free):
                blocks.append([])
                free = block
            taken = left if whole else min(left, free)
            blocks[-1].append((index, first, taken))
            first += taken
            free -= taken
    return blocks


def has_strides(p: Tensor, strides: tuple[int, ...]) -> bool:
    """Return whether a tensor has these strides. The strides of dimensions of size 1 do not matter."""
    return all(
        stride == strides[dim] or size == 1 for dim, (stride, size) in enumerate(zip(p.stride(), p.shape, strict=True))
    )
