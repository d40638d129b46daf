"""View a layer's weights as a matrix [outputs, inputs], and multiply this rank's part of it with a few vectors."""

import math
from typing import NamedTuple

import torch
from torch import Tensor, nn

from horovod_dpsgd.pytorch.dtensor import is_sharded, local, part_of
from horovod_dpsgd.pytorch.tensors import is_wrapper

NARROWEST = 32  # outputs or inputs. A thinner matrix, such as most of LoRA's, has no directions to spare
TRANSPOSED_CONVOLUTIONS = (nn.ConvTranspose1d, nn.ConvTranspose2d, nn.ConvTranspose3d)


class Matrix(NamedTuple):
    """How a parameter is a matrix A. The methods take this rank's part of it, or of a tensor like it.

    Vectors are stacked as rows, with which a CPU multiplies twice as fast as with columns.

    Attributes:
        shape: The numbers of outputs and inputs of the whole parameter.
        axes: The order in which its axes are flattened. It follows the memory, so that nothing is copied.
        rows: The rows that this rank holds of the flattened parameter.
        columns: The columns that it holds.
        is_transposed: Whether these rows are the inputs.
        piece_size: About the most elements that a temporary tensor may have.
    """

    shape: tuple[int, int]
    axes: tuple[int, ...]
    rows: slice
    columns: slice
    is_transposed: bool
    piece_size: int

    @classmethod
    def of(cls, p: Tensor, is_transposed: bool, piece_size: int) -> "Matrix | None":
        """Return the matrix of a parameter, or None if it has none that is wide enough."""
        shard = local(p)
        if p.dim() < 2 or not p.is_floating_point() or not is_dense(shard):
            return None
        if p.dim() > 2 and any(getattr(placement, "dim", 0) for placement in getattr(p, "placements", ())):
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
        rows = slice(first_row, first_row + own_height)
        columns = slice(first_column, first_column + own_width)
        shape = (width, height) if is_transposed else (height, width)
        return cls(shape, axes, rows, columns, is_transposed, piece_size)

    def multiply(self, tensor: Tensor, vectors: Tensor, out: Tensor, transposed: bool = False) -> None:
        """Multiply A, or its transpose, with each vector. Write this rank's terms into their places in `out`."""
        if not tensor.numel():
            return
        block = tensor.permute(self.axes).reshape(self.rows.stop - self.rows.start, -1)
        if transposed == self.is_transposed:
            block = block.T
            factors = vectors[:, self.columns]
            results = out[:, self.rows]
        else:
            factors = vectors[:, self.rows]
            results = out[:, self.columns]
        if block.dtype == out.dtype:
            torch.mm(factors, block, out=results)
            return
        pieces = math.ceil(block.numel() / self.piece_size)
        for piece, result in zip(block.chunk(pieces, dim=1), results.chunk(pieces, dim=1), strict=True):
            torch.mm(factors, piece.to(out.dtype), out=result)

    def add_product(self, tensor: Tensor, outputs: Tensor, inputs: Tensor, where: Tensor) -> None:
        """Add `outputs.T @ inputs` to A, except at the places at which A or the tensor `where` is zero."""
        if not tensor.numel():
            return
        left = (inputs if self.is_transposed else outputs)[:, self.rows]
        right = (outputs if self.is_transposed else inputs)[:, self.columns]
        pieces = math.ceil(tensor.numel() / self.piece_size)
        targets = tensor.permute(self.axes).chunk(pieces)
        conditions = where.permute(self.axes).chunk(pieces)
        factors = left.T.split(targets[0].numel() // right.shape[1])
        for target, condition, factor in zip(targets, conditions, factors, strict=True):
            mask = _both_nonzero(condition, target, left.dtype)
            target.addcmul_(torch.mm(factor, right).view(target.shape), mask)


def _both_nonzero(one: Tensor, other: Tensor, dtype: torch.dtype) -> Tensor:
    """Return a mask, by one kernel on a GPU. A CPU is slow with booleans, so there it has this dtype."""
    if not one.is_cpu:
        return torch.logical_and(one, other)
    product = torch.mul(one, other, out=torch.empty_like(one, dtype=dtype))
    return product.ne_(0)


def is_dense(value: object) -> bool:
    """Return whether it is an ordinary tensor, unlike a sparse gradient or an optimizer's 8-bit state."""
    return isinstance(value, Tensor) and value.layout == torch.strided and not is_wrapper(value)


def transposed_weights(model: nn.Module) -> set[int]:
    """Return the ids of the parameters of layers that store [inputs, outputs]. Conv1D is GPT-2's linear layer."""
    layers = (m for m in model.modules() if isinstance(m, TRANSPOSED_CONVOLUTIONS) or type(m).__name__ == "Conv1D")
    return {id(p) for layer in layers for p in layer.parameters()}
