"""The share of the weights that one of a learner's ranks exchanges for all of them."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from horovod_dpsgd.gossip.blocks import has_strides
from horovod_dpsgd.parameters import ALIGNMENT, FlatParameters


class Share:
    """A flat copy of the weights, cut into `count` equal rows, of which this rank exchanges the one at `local_rank`.

    parameters: the pieces of the model's parameters that lie in this row. They are views of it, for an exchange to mix.
    origins: for each piece, the parameter that it is a part of.
    """

    def __init__(self, whole: FlatParameters, local_rank: int, count: int) -> None:
        line = ALIGNMENT // whole.dtype.itemsize
        length = -(-whole.numel // (count * line)) * line
        self._whole, self.flat = whole, torch.zeros(count * length, dtype=whole.dtype, device=whole.device)
        self.name, self.rows = f"share {local_rank} of {count}", self.flat.split(length)
        self._cuts: list[tuple[int, slice]] = []  # the index of a parameter, and its elements in the order of memory
        pieces = []
        for index, (p, offset) in enumerate(zip(whole.parameters, whole.offsets, strict=True)):
            start, stop = max(offset, local_rank * length), min(offset + p.numel(), (local_rank + 1) * length)
            if start < stop:
                self._cuts.append((index, slice(start - offset, stop - offset)))
                pieces.append(self.flat[start:stop])
        # A tiny model may leave nothing but padding for this rank
        self.parameters = FlatParameters(nn.Module(), pieces or [self.rows[local_rank]])
        self.origins = [whole.parameters[index] for index, _ in self._cuts] or whole.parameters[:1]

    def read(self) -> None:
        """Copy the model's current weights into this rank's row."""
        if self._cuts:
            torch._foreach_copy_(self.parameters.parameters, [self._elements(i)[part] for i, part in self._cuts])

    def _elements(self, index: int) -> Tensor:
        p, strides = self._whole.parameters[index].detach(), self._whole.strides[index]
        if not has_strides(p, strides):  # it has gaps, or the script has changed its memory format
            p = p.new_empty_strided(p.shape, strides).copy_(p)
        return p.as_strided((p.numel(),), (1,))
