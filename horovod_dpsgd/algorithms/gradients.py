"""Gradient averaging for SSGD: the interface, and the implementation for user scripts."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial

import torch
from torch import Tensor, nn
from torch.distributed.algorithms.join import Join, Joinable
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd.algorithms.base import Algorithm
from horovod_dpsgd.gossip.buckets import in_buckets
from horovod_dpsgd.job.groups import Done, Group
from horovod_dpsgd.job.groups.nccl import duplicate_for
from horovod_dpsgd.parameters import scratch_elements
from horovod_dpsgd.pytorch import ddp


class Gradients(ABC):
    """Averages the gradients of an algorithm's parameters. Creating and closing an instance is collective.

    backend: see `Algorithm.gradient_backend`.
    exposed_seconds: how long the last average took after the backward pass.
    uneven: the `Join` context manager, if DistributedDataParallel handles uneven inputs.
    """

    backend: str | None = None
    exposed_seconds = 0.0
    uneven: Join | None = None

    def __init__(self, algorithm: Algorithm) -> None:
        self.algorithm = algorithm

    @abstractmethod
    def average(self, has_own: bool) -> bool:
        """Leave the mean gradient in `p.grad`; return whether all learners can apply it. Collective.

        has_own: False if this learner has no batch, or its gradients have overflowed.
        """

    def network(self, module: nn.Module) -> nn.Module:
        """See `Algorithm.network`."""
        return module

    def micro_batch(self, is_last: bool) -> AbstractContextManager[None]:
        """See `Algorithm.micro_batch`."""
        return nullcontext()

    def take_ddp(self, models: Sequence[DistributedDataParallel], is_uneven: bool) -> None:
        """See `Adaptable.take_ddp`."""
        ddp.stop_synchronizing(models)

    def late(self) -> list[Tensor]:
        """Return the parameters whose gradients are sent only after the backward pass."""
        return []

    def compression(self, step: int) -> float:
        """Return by which factor the gradients of a step are compressed."""
        return 1.0

    def close(self) -> None:
        return None


class AfterBackward(Gradients):
    """Averages, with MPI, gloo or NCCL, the gradients that the script's DistributedDataParallel does not cover.

    A learner that has no gradient in a step adds zeros, and takes the same update as the others.
    """

    def __init__(self, algorithm: Algorithm) -> None:
        super().__init__(algorithm)
        self._group = duplicate_for(algorithm.learners.group, algorithm.parameters.device)
        self._ddp: list[Joinable] = []
        self._left_out = ddp.ignored(algorithm.model)  # ids of parameters

    def take_ddp(self, models: Sequence[DistributedDataParallel], is_uneven: bool) -> None:
        """Leave the averaging of gradients to these models. Only the first call has an effect.

        is_uneven: support uneven inputs with `Join`, which adds two small all-reduces to each forward pass.
        """
        averaging = [model for model in models if not isinstance(model, ddp.Unsynchronized)]
        if averaging and not self._ddp:
            self._left_out |= {id(p) for model in averaging for p in model.parameters()}
            self._ddp = [*averaging]
            self.uneven = Join(self._ddp) if is_uneven else None

    def late(self) -> list[Tensor]:
        known = set(map(id, self.algorithm.parameters.parameters))  # a script may freeze them before `step()`
        trained = (p for p in self.algorithm.held_parameters() if p.requires_grad or id(p) in known)
        return [p for p in trained if id(p) not in self._left_out]

    def average(self, has_own: bool) -> bool:
        if late := self.late():
            learners = self.algorithm.learners
            wait = partial(learners.wait_until, what="the sum of the gradients")
            kinds = torch.tensor(gradient_kinds(late, has_own), dtype=torch.int32, device="cpu")
            wait(self._group.on_host.all_reduce(kinds))
            average_gradients(late, has_own, kinds.tolist(), learners.size, self._group, wait)
        # Now they are equal everywhere: if they are not finite, nobody takes the update
        gradients = (p.grad for p in self.algorithm.held_parameters() if p.grad is not None)
        return has_own or all(bool(g.to_dense().isfinite().all()) for g in gradients)

    def close(self) -> None:
        self._group.free()
        if self.uneven is not None:
            Join(self._ddp, enable=False)


def gradient_kinds(parameters: list[Tensor], has_own: bool) -> list[tuple[bool, bool]]:
    """Return for each parameter whether this rank gives a gradient, and whether that is sparse."""
    own = (p.grad if has_own else None for p in parameters)
    return [(g is not None, g is not None and g.is_sparse) for g in own]


@torch.no_grad()
def average_gradients(
    parameters: list[Tensor],
    has_own: bool,
    kinds: Sequence[Sequence[float]],
    divisor: int,
    group: Group,
    wait: Callable[[Done], None],
) -> None:
    """Set each gradient to its sum over the group, divided by `divisor`. has_own: False adds zeros. Collective.

    A gradient that no rank has becomes None, and one that is sparse on all that have it stays sparse.
    kinds: the sums of `gradient_kinds` over the group.
    """
    own = [p.grad if has_own else None for p in parameters]
    dense: list[tuple[Tensor, Tensor, bool]] = []
    for p, g, (given, sparse) in zip(parameters, own, kinds, strict=True):
        p.grad = None
        if given:
            dense.append((p, torch.zeros_like(p) if g is None else g.to_dense(), sparse == given))
    wide = torch.float64 if any(p.dtype == torch.float64 for p in parameters) else torch.float32
    limit = scratch_elements(sum(p.nbytes for p in parameters), wide)
    with group.in_sequence(wait) as finish:
        for total in in_buckets([g for _, g, _ in dense], limit, wide, group.device):
            finish(group.all_reduce(total))
            total.div_(divisor)
    for p, g, is_sparse in dense:
        p.grad = g.to_sparse(1) if is_sparse else g
