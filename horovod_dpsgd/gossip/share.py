"""The share of the weights that one of a learner's ranks exchanges for all of them."""

from collections.abc import Callable

import torch
from torch import Tensor, nn

from horovod_dpsgd.gossip.blocks import has_strides
from horovod_dpsgd.gossip.buckets import in_buckets
from horovod_dpsgd.job.groups import Done, Group
from horovod_dpsgd.parameters import ALIGNMENT, FlatParameters, scratch_elements


class Share:
    """Cuts the weights into an equal row for each rank of `group`, of which this rank exchanges its own.

    parameters: the pieces of the model's parameters that lie in this row. They are views, for an exchange to mix.
    origins: for each piece, the parameter that it is a part of.
    """

    def __init__(self, whole: FlatParameters, group: Group, wait: Callable[[Done], None]) -> None:
        self._whole, self._group, self._wait = whole, group, wait
        line = ALIGNMENT // whole.dtype.itemsize
        length = -(-whole.numel // (group.size * line)) * line
        self.name = f"share {group.rank} of {group.size}"
        # By rank: the index of a parameter, and its elements in the order of memory
        self._cuts: list[list[tuple[int, slice]]] = [[] for _ in range(group.size)]
        for index, (p, offset) in enumerate(zip(whole.parameters, whole.offsets, strict=True)):
            for rank in range(offset // length, -(-(offset + p.numel()) // length)):
                self._cuts[rank].append((index, slice(max(0, rank * length - offset), (rank + 1) * length - offset)))
        self._find_memory()
        # A tiny model may leave nothing for this rank
        pieces = self._rows[group.rank] or [torch.zeros(length, dtype=whole.dtype, device=whole.device)]
        self.parameters = FlatParameters(nn.Module(), pieces)
        self.origins = [whole.parameters[index] for index, _ in self._cuts[group.rank]] or whole.parameters[:1]

    def _find_memory(self) -> None:
        """A parameter that has gaps, or whose memory format the script has changed, is copied."""
        pairs = zip(self._whole.parameters, self._whole.strides, strict=True)
        self._dense = [
            p.detach() if has_strides(p, strides) else p.new_empty_strided(p.shape, strides).copy_(p.detach())
            for p, strides in pairs
        ]
        flat = [dense.as_strided((dense.numel(),), (1,)) for dense in self._dense]
        self._rows = [[flat[index][part] for index, part in cuts] for cuts in self._cuts]

    def _moved(self) -> list[tuple[Tensor, Tensor]]:
        pairs = zip(self._whole.parameters, self._dense, strict=True)
        return [(p, dense) for p, dense in pairs if p.data_ptr() != dense.data_ptr()]

    def read(self) -> None:
        """Let `parameters` show the model's current weights."""
        if self._moved():
            self._find_memory()
            for piece, view in zip(self.parameters.parameters, self._rows[self._group.rank], strict=False):
                piece.data = view

    def write_back(self) -> None:
        """Give the model every rank's row. Collective. Call `read` before the row is changed."""
        for root, row in enumerate(self._rows):
            self.broadcast(row, root)
        for p, copy in self._moved():
            p.detach().copy_(copy)

    def broadcast(self, tensors: list[Tensor], root: int) -> None:
        """Overwrite these parts of the weights with those of rank `root`. Collective."""
        whole = self._whole
        for flat in in_buckets(tensors, scratch_elements(whole.nbytes, whole.dtype), whole.dtype, self._group.device):
            self._wait(self._group.broadcast(flat, root))
