"""Keep a learner's step short along the few input directions of each matrix in which the loss is sharpest.

A factor c gives a learner's own noise the step length of DDP. Most directions are flat, and gossip averages that noise
out before it matters. Along the sharpest ones it raises the loss within a step or two. So for a matrix W [outputs,
inputs] with the gradient G and the optimizer's update U, without its weight decay:

    W <- W - U + s (1 - 1/c^2) U V V^T          along V the step is U / c^2, so a batch weighs as little as under DDP
    s <- s - 0.5 cos(G V, previous U V)         between 0 and 1, and 1 at first
    V <- orthonormalize(G^T G V)                every ten steps. V [inputs, 4] has the leading input directions

If a gradient still points where the previous update did, a longer step would have gained. That is so at a small
learning rate, where the strength s therefore fades. But while the rate rises, a step uses s = 1: what long steps gain
early in a warm-up, they lose at the full rate. Each learner has its own V and s, and nothing is sent.

U V is the change of W V during the optimizer's step, so the rule needs neither a copy of the weights nor the
optimizer's formula. It leaves alone a weight whose momentum is zero, or whose gradient is if the optimizer has no
`exp_avg`, and a weight that the step has set to zero. So pruned and masked weights stay as they are. Weights of 16 bits
round a part of the correction away.
"""

from collections import defaultdict
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.linalg import vector_norm

from horovod_dpsgd.algorithms.rescaling.matrices import Matrix, is_dense, transposed_weights
from horovod_dpsgd.parameters import scratch_elements
from horovod_dpsgd.pytorch.dtensor import is_sharded, local, sum_over_shards
from horovod_dpsgd.pytorch.masters import Masters
from horovod_dpsgd.pytorch.optimizers import parameters_of
from horovod_dpsgd.pytorch.precision import full_precision

RANK = 4  # directions of each matrix
FADING_RATE = 0.5
RENEWAL_INTERVAL = 10  # updates
FIRST_RENEWALS = 3  # updates that all renew the directions, before any factor is above 1
PERTURBATION = 1e-3  # of the directions in a renewal, from which one that is zero grows
DEPENDENT = 1e-4  # a direction is dropped if only this part of it is orthogonal to the others
ROUNDING = 64  # a change of W V by fewer of its last digits is no update. Masks of -1e9 would make it huge
CPU_PIECE = 2**18  # elements, which a CPU keeps in its cache


class Update(NamedTuple):
    """What the optimizer has just done to a parameter.

    Attributes:
        factor: c, by which its step was longer than a learner's own.
        lr: The script's learning rate.
        weight_decay: Times `lr`, this is the fraction of the weights that decoupled weight decay has removed.
        maximizes: Whether the step has followed the gradient upwards.
    """

    factor: float
    lr: float | Tensor
    weight_decay: float | Tensor = 0.0
    maximizes: bool = False


class Estimates(NamedTuple):
    """What is known of a matrix, or of a stack of them."""

    directions: Tensor  # V^T, [RANK, inputs]. Each row is zero or has the length 1
    last_update: Tensor  # (U V)^T, [RANK, outputs]
    strength: Tensor  # s, [1, 1]
    last_lr: Tensor  # [1, 1]


class _Stepped(NamedTuple):
    """This rank's tensors of a matrix that the optimizer has just updated."""

    weights: Tensor
    gradient: Tensor
    momentum: Tensor  # or the gradient again
    update: Update


class SharpDirections:
    """Shortens an optimizer's steps. Call `before_update` and `after_update` around each of them.

    The host never waits for a GPU. `after_update` is collective among the ranks that share a sharded model.

    Args:
        optimizer: The optimizer, whose parameters are known by their position.
        model: The model that it trains.
        masters: The optimizer's float32 copies of 16-bit weights, which are then corrected in their place.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, model: nn.Module, masters: Masters | None = None) -> None:
        self._optimizer = optimizer
        self._model = model
        self._masters = masters
        self._updates = 0
        self._estimates: dict[int, Estimates] = {}  # of the matrices that have had a gradient
        self._layout: list[tuple[Any, ...]] = []  # of the parameters, when the following were made
        self._matrices: dict[int, Matrix] = {}
        self._stacks: list[_Stack] = []
        self._before: list[Tensor] = []  # W V of each stack, during the optimizer's step

    @torch.no_grad()
    @full_precision()  # an update is often smaller than what TF32 rounds off a weight
    def before_update(self) -> None:
        parameters = parameters_of(self._optimizer)
        layout = [(id(p), p.shape, p.stride(), p.dtype, p.device) for p in parameters]
        if layout != self._layout:
            self._layout = layout
            self._find_matrices(parameters)
            self._make_stacks(parameters)
        self._before = []
        for stack in self._stacks:
            self._before.append(stack.project([local(self._weights_of(parameters[i])) for i in stack.positions]))

    @torch.no_grad()
    @full_precision()
    def after_update(self, updates: Sequence[Update | None]) -> None:
        """Take back a part of the step.

        Args:
            updates: One for each parameter, or None if the rule does not apply to it.
        """
        parameters = parameters_of(self._optimizer)
        states = getattr(self._optimizer, "state", {})
        stepped = {}
        for i in self._matrices:
            update = updates[i]
            if update and is_dense(local(parameters[i].grad)):
                stepped[i] = self._stepped(parameters[i], states.get(parameters[i], {}), update)
        for stack in self._stacks:
            stack.shorten([stepped.get(i) for i in stack.positions], self._before.pop(0))
        for i in stepped:
            weights = self._weights_of(parameters[i])
            if weights is not parameters[i]:
                parameters[i].copy_(weights)

        self._updates += 1
        new = stepped.keys() - self._estimates.keys()
        if new:
            self._estimates |= {i: _first_estimates(self._matrices[i]) for i in new}
            self._make_stacks(parameters)
        if new or self._updates <= FIRST_RENEWALS or self._updates % RENEWAL_INTERVAL == 0:
            for stack in self._stacks:
                stack.renew([stepped[i].gradient if i in stepped else None for i in stack.positions])

    def _weights_of(self, p: Tensor) -> Tensor:
        """Return the tensor that the optimizer updates for a parameter."""
        if self._masters and id(p) in self._masters.of:
            return self._masters.of[id(p)][1]
        return p

    def _stepped(self, p: Tensor, state: dict[str, Any], update: Update) -> _Stepped:
        gradient = local(p.grad)
        momentum = local(state.get("exp_avg"))
        if not (is_dense(momentum) and momentum.is_floating_point() and _is_like(momentum, gradient)):
            momentum = gradient
        return _Stepped(local(self._weights_of(p)), gradient, momentum, update)

    def _find_matrices(self, parameters: list[Tensor]) -> None:
        """Also forget the estimates that do not fit the matrix that is at their position now."""
        transposed = transposed_weights(self._model)
        nbytes = sum(local(p).nbytes for p in parameters if is_dense(local(p)))
        gpu_piece = scratch_elements(nbytes, torch.float32) // 2  # two pieces may exist at once
        self._matrices = {}
        taken = set()  # weights that are tied by their memory would be corrected twice
        for i, p in enumerate(parameters):
            matrix = Matrix.of(p, id(p) in transposed, CPU_PIECE if p.is_cpu else gpu_piece)
            if not matrix:
                continue
            memory = id(p) if is_sharded(p) else p.data_ptr()
            if memory not in taken:
                taken.add(memory)
                self._matrices[i] = matrix
        for i, estimates in list(self._estimates.items()):
            shape = estimates.last_update.shape[1], estimates.directions.shape[1]
            if i not in self._matrices or self._matrices[i].shape != shape:
                del self._estimates[i]

    def _make_stacks(self, parameters: list[Tensor]) -> None:
        by_kind = defaultdict(list)
        for i in sorted(self._estimates):
            p = parameters[i]
            sharding = getattr(p, "device_mesh", None), getattr(p, "placements", None)
            by_kind[self._matrices[i].shape, p.dtype, p.device, sharding].append(i)
        self._stacks = []
        for positions in by_kind.values():
            matrices = [self._matrices[i] for i in positions]
            stack = _Stack(positions, matrices, [self._estimates[i] for i in positions], parameters[positions[0]])
            self._stacks.append(stack)
            for i, *views in zip(positions, *stack.estimates, strict=True):
                self._estimates[i] = Estimates(*views)

    def state_dict(self) -> dict[str, Any]:
        """Return the state, without a copy. It has lists, since a mean of several states averages dictionaries."""
        return {"updates": self._updates, "matrices": [[i, *each] for i, each in sorted(self._estimates.items())]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._updates = state["updates"]
        self._estimates = {i: Estimates(*tensors) for i, *tensors in state["matrices"]}
        self._layout = []


class _Stack:
    """Matrices of one shape, whose small tensors are stacked so that they share their kernel launches.

    Args:
        positions: Those of the parameters in the optimizer.
        matrices: One for each of them.
        estimates: One for each of them.
        like: One of the parameters, which all have its dtype, device and sharding.
    """

    def __init__(self, positions: list[int], matrices: list[Matrix], estimates: list[Estimates], like: Tensor) -> None:
        self.positions = positions
        self._matrices = matrices
        self._like = like
        dtype = torch.promote_types(like.dtype, torch.float32)
        fields = []
        for field in zip(*estimates, strict=True):
            fields.append(torch.stack([t.to(like.device, dtype, non_blocking=not like.is_cpu) for t in field]))
        self.estimates = Estimates(*fields)

    def project(self, tensors: Sequence[Tensor | None]) -> Tensor:
        """Return this rank's terms of each tensor's product with its V."""
        return self._multiply(tensors, self.estimates.directions)

    def shorten(self, stepped: list[_Stepped | None], before: Tensor) -> None:
        """Adapt s, and correct the weights.

        Args:
            stepped: One for each matrix, or None if the optimizer has left it out.
            before: The result of `project` for the weights before the step.
        """
        if not any(stepped):
            return
        directions, last_update, strength, last_lr = self.estimates
        rows = [(True, *each.update) if each else (False, *Update(factor=1, lr=0)) for each in stepped]
        is_stepped, factor, lr, weight_decay, maximizes = _columns(rows, like=strength)

        after = self.project([each.weights if each else None for each in stepped])
        update = (before - after).addcmul_(before, lr * weight_decay, value=-1)
        rounding = ROUNDING * torch.finfo(update.dtype).eps * before.abs().amax(1, keepdim=True)
        update = update.where(update.abs() > rounding, 0).nan_to_num_(0, 0, 0)
        gradient = self.project([each.gradient if each else None for each in stepped])
        update, gradient = self._sum_over_shards(torch.stack([update, gradient]))

        agreement = _cosine(gradient, last_update) * (1 - 2 * maximizes)
        strength.sub_(agreement, alpha=FADING_RATE).clamp_(0, 1)
        is_warming_up = lr > last_lr
        last_update.lerp_(update, is_stepped)
        last_lr.lerp_(lr, is_stepped)

        taken_back = update * (strength.masked_fill(is_warming_up, 1) * (1 - factor**-2))
        for matrix, each, outputs, inputs in zip(self._matrices, stepped, taken_back, directions, strict=True):
            if each and each.update.factor > 1:
                matrix.add_product(each.weights, outputs, inputs, where=each.momentum)

    def renew(self, gradients: list[Tensor | None]) -> None:
        """Take a step of power iteration. A matrix without a usable gradient keeps its directions."""
        old = self.estimates.directions
        last_update = self.estimates.last_update
        start = old + _perturbation(old.shape[2], old.device)
        outputs = _normalized(self._sum_over_shards(self._multiply(gradients, start)))
        inputs = _normalized(self._sum_over_shards(self._multiply(gradients, outputs, transposed=True)))
        new = _orthonormalize_(inputs).where(inputs.flatten(1).any(1)[:, None, None], old)
        last_update.copy_(new @ old.mT @ last_update)
        old.copy_(new)

    def _multiply(self, tensors: Sequence[Tensor | None], vectors: Tensor, transposed: bool = False) -> Tensor:
        """Return this rank's terms of the products of each tensor with its vectors, and zeros for a missing tensor."""
        outputs, inputs = self._matrices[0].shape
        products = vectors.new_zeros(len(tensors), RANK, inputs if transposed else outputs)
        for matrix, tensor, factors, out in zip(self._matrices, tensors, vectors, products, strict=True):
            if tensor is not None:
                matrix.multiply(tensor, factors, out, transposed)
        return products

    def _sum_over_shards(self, terms: Tensor) -> Tensor:
        return sum_over_shards(terms[..., None], [self._like])[..., 0]


def _first_estimates(matrix: Matrix) -> Estimates:
    outputs, inputs = matrix.shape
    return Estimates(
        directions=torch.zeros(RANK, inputs, device="cpu"),
        last_update=torch.zeros(RANK, outputs, device="cpu"),
        strength=torch.ones(1, 1, device="cpu"),
        last_lr=torch.zeros(1, 1, device="cpu"),
    )


def _is_like(tensor: Tensor, other: Tensor) -> bool:
    return tensor.shape == other.shape and tensor.device == other.device


def _columns(rows: Sequence[Sequence[float | Tensor]], like: Tensor) -> Tensor:
    """Return a table of numbers as [columns, rows, 1, 1], on the device of `like`. Some may be there already."""
    on_host = [[0 if isinstance(number, Tensor) else number for number in row] for row in rows]
    table = torch.tensor(on_host, dtype=like.dtype, device="cpu").to(like.device, non_blocking=True)
    for i, row in enumerate(rows):
        for j, number in enumerate(row):
            if isinstance(number, Tensor):
                table[i, j] = number
    return table.T[:, :, None, None]


def _cosine(one: Tensor, other: Tensor) -> Tensor:
    """Return the cosine between each pair of stacked matrices, or 0 if one of them is zero or not finite."""
    lengths = vector_norm(one, dim=(1, 2), keepdim=True) * vector_norm(other, dim=(1, 2), keepdim=True)
    return ((one * other).sum((1, 2), keepdim=True) / lengths).nan_to_num_(0, 0, 0)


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
