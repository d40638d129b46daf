"""Damp each matrix's gradient along the few input directions in which the loss is sharpest.

A factor c gives a learner's own noise the step length of DDP. Most directions are flat, and gossip averages that noise
out before it matters. Along the sharpest ones it raises the loss within a step or two. So before the optimizer's step,
for the gradient G [outputs, inputs] of one of n learners:

    G <- G - (1 - 1/n) G V V^T          where G is not zero
    V <- orthonormalize(G^T G V)        every ten steps. V [inputs, 4] has the leading input directions

Adam normalizes what is left, and so takes longer steps in the other directions. Each learner has its own V, and nothing
is sent. The optimizer has the last word on the weights, so pruned and masked ones stay as they are. But weights with
equal gradients get unequal ones: a matrix does not stay symmetric, nor keep a codebook.
"""

import math
from collections import defaultdict
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor, nn
from torch.linalg import vector_norm

from horovod_dpsgd.algorithms.rescaling.matrices import Matrix, is_dense, transposed_weights
from horovod_dpsgd.parameters import scratch_elements
from horovod_dpsgd.pytorch.devices import empty_mask
from horovod_dpsgd.pytorch.dtensor import is_sharded, local, sum_over_shards
from horovod_dpsgd.pytorch.optimizers import parameters_of
from horovod_dpsgd.pytorch.precision import full_precision

RANK = 4  # directions of each matrix
RENEWAL_INTERVAL = 10  # updates
FIRST_RENEWALS = 3  # updates that all renew the directions
PERTURBATION = 1e-3  # of the directions in a renewal, from which one that is zero grows
DEPENDENT = 1e-4  # a direction is dropped if only this part of it is orthogonal to the others
CPU_PIECE = 2**18  # elements, which a CPU keeps in its cache
MAX_STACKED = 2**20  # elements of a matrix. Copying a larger one costs a GPU more than launches of its own do


class Damping:
    """Damps the gradients of an optimizer's matrices. The host never waits for a GPU.

    Args:
        optimizer: The optimizer, whose parameters are known by their position.
        model: The model that it trains.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, model: nn.Module) -> None:
        self._optimizer = optimizer
        self._model = model
        self._directions: dict[int, Tensor] = {}  # V^T of the matrices that have had a gradient, [RANK, inputs]
        self._layout: list[tuple[Any, ...]] = []  # of the parameters, when the following were made
        self._matrices: dict[int, Matrix] = {}
        self._stacks: list[_Stack] = []

    @torch.no_grad()
    @full_precision()
    def apply(self, are_damped: Sequence[bool], learners: float, updates: int) -> None:
        """Change the gradients in place. Collective among the ranks that share a sharded model.

        Args:
            are_damped: For each parameter, whether the rule applies to it.
            learners: n.
            updates: How many the optimizer has made.
        """
        parameters = parameters_of(self._optimizer)
        layout = [(id(p), p.shape, p.stride(), p.dtype, p.device) for p in parameters]
        if layout != self._layout:
            self._layout = layout
            self._find_matrices(parameters)
            self._make_stacks(parameters)
        gradients = _writable_gradients({i: parameters[i] for i in self._matrices if are_damped[i]})
        new = gradients.keys() - self._directions.keys()
        if new:
            self._directions |= {i: torch.zeros(RANK, self._matrices[i].shape[1], device="cpu") for i in new}
            self._make_stacks(parameters)
        renews = bool(new) or updates < FIRST_RENEWALS or updates % RENEWAL_INTERVAL == 0
        for stack in self._stacks:
            of_stack = [gradients.get(i) for i in stack.positions]
            if renews:  # first, since a single undamped gradient stays in Adam's second moment for long
                stack.renew(of_stack)
            stack.damp(of_stack, 1 - 1 / learners)

    def _find_matrices(self, parameters: list[Tensor]) -> None:
        """Also forget the directions that do not fit the matrix that is at their position now."""
        transposed = transposed_weights(self._model)
        matrices = (Matrix.of(p, id(p) in transposed) for p in parameters)
        self._matrices = {i: matrix for i, matrix in enumerate(matrices) if matrix}
        for i, directions in list(self._directions.items()):
            if i not in self._matrices or self._matrices[i].shape[1] != directions.shape[1]:
                del self._directions[i]

    def _make_stacks(self, parameters: list[Tensor]) -> None:
        """Copy the directions into stacks, and replace them by views of these, so that `state_dict` sees renewals."""
        nbytes = sum(local(p).nbytes for p in parameters if is_dense(local(p)))
        gpu_piece = scratch_elements(nbytes // 2, torch.float32)  # a stack has a mask beside it
        by_kind = defaultdict(list)
        for i in sorted(self._directions):
            p = parameters[i]
            sharding = getattr(p, "device_mesh", None), getattr(p, "placements", None)
            by_kind[self._matrices[i], p.shape, p.dtype, p.device, sharding].append(i)
        self._stacks = []
        for (matrix, *_), positions in by_kind.items():
            like = parameters[positions[0]]
            directions = [self._directions[i] for i in positions]
            stack = _Stack(positions, matrix, directions, like, CPU_PIECE if like.is_cpu else gpu_piece)
            self._stacks.append(stack)
            self._directions.update(zip(positions, stack.directions, strict=True))

    def state_dict(self) -> list[list[Any]]:
        """Return the state, without a copy. It has lists, since a mean of several states averages dictionaries."""
        return [[i, directions] for i, directions in sorted(self._directions.items())]

    def load_state_dict(self, state: list[list[Any]]) -> None:
        self._directions = dict(map(tuple, state))
        self._layout = []


class _Stack:
    """Matrices of one shape, which share their kernel launches.

    Vectors are stacked as rows, with which a CPU multiplies twice as fast as with columns.

    Args:
        positions: Those of the parameters in the optimizer.
        matrix: What they have in common.
        directions: V^T of each of them. A row is zero or has the length 1.
        like: One of the parameters, which all have its dtype, device and sharding.
        piece_size: About the most elements that a temporary tensor may have.
    """

    def __init__(
        self, positions: list[int], matrix: Matrix, directions: list[Tensor], like: Tensor, piece_size: int
    ) -> None:
        self.positions = positions
        self._matrix = matrix
        self._like = like
        self._piece_size = piece_size
        self._inputs = slice(matrix.inputs.start, matrix.inputs.stop)
        dtype = torch.promote_types(like.dtype, torch.float32)
        self.directions = torch.stack([t.to(like.device, dtype, non_blocking=not like.is_cpu) for t in directions])
        # Shards differ in size, and ranks that multiply together must take the same matrices at a time
        is_stacked = like.numel() <= MAX_STACKED and matrix.has_whole_rows
        self._at_once = max(1, piece_size // like.numel()) if is_stacked else 1

    def renew(self, gradients: list[Tensor | None]) -> None:
        """Take a step of power iteration. A matrix without a usable gradient keeps its directions."""
        start = self.directions + _perturbation(self.directions.shape[2], self.directions.device)
        products = torch.zeros_like(start)
        for batch, tensors in self._batches(gradients):
            block = self._matrix.stack(tensors)
            products[batch, :, self._inputs] = (
                self._project(block, self._own_part(start)[batch].to(block.dtype)) @ block
            )
        vectors = _normalized(self._sum_over_shards(products))
        is_usable = vectors.flatten(1).any(1)[:, None, None]
        torch.where(is_usable, _orthonormalize_(vectors), self.directions, out=self.directions)

    def damp(self, gradients: list[Tensor | None], fraction: float) -> None:
        """Remove this fraction of each gradient along its directions."""
        directions = self._own_part(self.directions)
        for batch, tensors in self._batches(gradients):
            block = self._matrix.stack(tensors)
            self._subtract(block, directions[batch].to(block.dtype), fraction)
            self._matrix.write_back(block, tensors)

    def _own_part(self, vectors: Tensor) -> Tensor:
        return vectors[:, :, self._inputs]

    def _batches(self, gradients: list[Tensor | None]) -> list[tuple[slice, list[Tensor]]]:
        """Return the gradients that are not None, in runs of up to `_at_once`, each after its place in the stack."""
        runs: list[tuple[int, list[Tensor]]] = []
        for place, gradient in enumerate(gradients):
            if gradient is None:
                continue
            if not runs or gradients[place - 1] is None or len(runs[-1][1]) == self._at_once:
                runs.append((place, []))
            runs[-1][1].append(gradient)
        return [(slice(first, first + len(tensors)), tensors) for first, tensors in runs]

    def _project(self, block: Tensor, vectors: Tensor) -> Tensor:
        """Return (G V)^T for this rank's outputs. `vectors` come from `_own_part`."""
        terms = torch.bmm(vectors, block.mT)
        if self._matrix.has_whole_rows:
            return terms
        outputs = slice(self._matrix.outputs.start, self._matrix.outputs.stop)
        padded = terms.new_zeros(len(terms), RANK, self._matrix.shape[0])
        padded[:, :, outputs] = terms
        return self._sum_over_shards(padded)[:, :, outputs]

    def _subtract(self, block: Tensor, directions: Tensor, fraction: float) -> None:
        left = self._project(block, directions)
        right = directions
        if self._matrix.is_transposed:  # so that each piece is contiguous
            block = block.mT
            left, right = right, left
        pieces = math.ceil(block.numel() / self._piece_size)
        for piece, factor in zip(_cut(block, pieces), _cut(left.mT, pieces), strict=True):
            is_nonzero = torch.ne(piece, 0, out=empty_mask(piece))
            piece.baddbmm_(factor, right, alpha=-fraction).mul_(is_nonzero)

    def _sum_over_shards(self, terms: Tensor) -> Tensor:
        return sum_over_shards(terms[..., None], [self._like])[..., 0]


def _writable_gradients(parameters: dict[int, Tensor]) -> dict[int, Tensor]:
    """Return the dense gradients, after giving each one memory of its own.

    `torch.autograd.grad` may return an expanded tensor, or the same tensor for several parameters.
    """
    gradients = {}
    addresses = set()
    for i, p in parameters.items():
        gradient = local(p.grad)
        if not is_dense(gradient):
            continue
        if not is_sharded(p) and (0 in gradient.stride() or gradient.data_ptr() in addresses):
            gradient = gradient.clone()
            p.grad = gradient
        addresses.add(gradient.data_ptr())
        gradients[i] = gradient
    return gradients


def _cut(block: Tensor, pieces: int) -> Sequence[Tensor]:
    return block.chunk(pieces, dim=1) if pieces > 1 else [block]


def _normalized(vectors: Tensor) -> Tensor:
    """Return stacked rows with the length 1. Those that are zero or not finite become zero."""
    return (vectors / vector_norm(vectors, dim=2, keepdim=True)).nan_to_num_(0, 0, 0)


def _orthonormalize_(vectors: Tensor) -> Tensor:
    """Apply Gram-Schmidt to stacked rows of the length 1. `torch.linalg.qr` would make a GPU's host wait."""
    for index in range(1, RANK):
        done = vectors[:, index - 1 : index]
        rest = vectors[:, index:]
        rest.addcmul_(rest @ done.mT, done, value=-1)
        length = vector_norm(rest[:, :1], dim=2, keepdim=True)
        rest[:, :1].div_(length.where(length > DEPENDENT, torch.inf))
    return vectors


@lru_cache(maxsize=256)
def _perturbation(length: int, device: torch.device) -> Tensor:
    """Return short random rows, which are the same on all ranks."""
    generator = torch.Generator().manual_seed(0)
    rows = torch.randn(RANK, length, generator=generator, dtype=torch.float32, device="cpu")
    return (PERTURBATION * length**-0.5 * rows).to(device, non_blocking=True)
