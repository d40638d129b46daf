"""View the gradients of layers as matrices [outputs, inputs], whatever their shape, memory format and sharding."""

import math
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn

from horovod_dpsgd.pytorch.dtensor import is_sharded, local, part_of
from horovod_dpsgd.pytorch.tensors import is_wrapper

NARROWEST = 32  # outputs or inputs. A thinner matrix, such as most of LoRA's, has no directions to spare
TRANSPOSED_CONVOLUTIONS = (nn.ConvTranspose1d, nn.ConvTranspose2d, nn.ConvTranspose3d)


class Matrix(NamedTuple):
    """How a parameter is a matrix. Parameters with equal ones can be stacked.

    Attributes:
        shape: The numbers of outputs and inputs of the whole parameter.
        outputs: Those that this rank holds.
        inputs: The same.
        axes: The order in which its axes are flattened. It follows the memory, so that nothing is copied.
        is_transposed: Whether the rows of the flattened parameter are the inputs.
        has_whole_rows: Whether all ranks hold all inputs of their outputs.
    """

    shape: tuple[int, int]
    outputs: range
    inputs: range
    axes: tuple[int, ...]
    is_transposed: bool
    has_whole_rows: bool

    @classmethod
    def of(cls, p: Tensor, is_transposed: bool) -> Matrix | None:
        """Return the matrix of a parameter, or None if it has none that is wide enough."""
        shard = local(p)
        if p.dim() < 2 or not p.is_floating_point() or not is_dense(shard):
            return None
        cut_axes = {placement.dim for placement in getattr(p, "placements", ()) if hasattr(placement, "dim")}
        if p.dim() > 2 and any(cut_axes):
            return None  # its shards are no blocks of the matrix
        # A convolution's kernel belongs to its inputs, whereas experts [experts, outputs, inputs] share their inputs
        has_experts = p.dim() == 3 and p.shape[2] >= NARROWEST
        width = math.prod(p.shape[2:] if has_experts else p.shape[1:])
        if width < NARROWEST or p.numel() < NARROWEST * width:
            return None
        height = p.numel() // width

        axes = tuple(range(p.dim()))
        if p.dim() > 3 and p.stride(1) == 1 and not is_sharded(p):  # channels_last
            axes = (0, *axes[2:], 1)
        offset = int(part_of(torch.empty(p.shape, device="meta"), p).storage_offset())
        first_row, first_column = divmod(offset, width)
        own_height, own_width = shard.shape if p.dim() == 2 else (shard.numel() // width, width)
        rows = range(first_row, first_row + own_height)
        columns = range(first_column, first_column + own_width)
        if is_transposed:
            return cls((width, height), columns, rows, axes, is_transposed, has_whole_rows=0 not in cut_axes)
        return cls((height, width), rows, columns, axes, is_transposed, has_whole_rows=1 not in cut_axes)

    def stack(self, tensors: Sequence[Tensor]) -> Tensor:
        """Return this rank's parts of tensors like the parameter as one tensor [tensors, outputs, inputs].

        That is a view of a single tensor if it can be, and else a copy.
        """
        views = self._in_order(tensors)
        block = views[0] if len(views) == 1 else torch.stack(views)
        if block.dtype == torch.float16:  # products of gradients would leave its range
            block = block.float()
        if self.is_transposed:
            return block.reshape(len(views), len(self.inputs), len(self.outputs)).mT
        return block.reshape(len(views), len(self.outputs), len(self.inputs))

    def write_back(self, block: Tensor, tensors: Sequence[Tensor]) -> None:
        """Give the tensors the values of their `stack`."""
        if block.data_ptr() != tensors[0].data_ptr():
            views = self._in_order(tensors)
            rows = block.mT if self.is_transposed else block
            torch._foreach_copy_(views, rows.reshape(len(views), *views[0].shape).unbind())

    def _in_order(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        if self.axes == tuple(range(len(self.axes))):
            return list(tensors)
        return [tensor.permute(self.axes) for tensor in tensors]


def is_dense(value: object) -> bool:
    """Return whether it is an ordinary tensor, unlike a sparse gradient or an optimizer's 8-bit state."""
    return isinstance(value, Tensor) and value.layout == torch.strided and not is_wrapper(value)


def transposed_weights(model: nn.Module) -> set[int]:
    """Return the ids of the parameters of layers that store [inputs, outputs]. Conv1D is GPT-2's linear layer."""
    layers = (m for m in model.modules() if isinstance(m, TRANSPOSED_CONVOLUTIONS) or type(m).__name__ == "Conv1D")
    return {id(p) for layer in layers for p in layer.parameters()}
