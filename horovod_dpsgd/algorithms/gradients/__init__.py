"""Average SSGD's gradients over learners: the interface, and the implementation for user scripts."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial

import torch
from torch import Tensor, nn
from torch.distributed.algorithms.join import Join, Joinable
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd.algorithms.base import Algorithm
from horovod_dpsgd.algorithms.learner.mean_gradients import average_gradients, gradient_kinds
from horovod_dpsgd.job.groups.nccl import duplicate_for
from horovod_dpsgd.pytorch import ddp


class Gradients(ABC):
    """Averages the gradients of an algorithm's parameters. Creating and closing an instance is collective.

    Attributes:
        backend: The same as `Algorithm.gradient_backend`.
        exposed_seconds: How long the last average took after the backward pass.
        uneven: The `Join` context manager, if DistributedDataParallel handles uneven inputs.
    """

    backend: str | None = None
    exposed_seconds = 0.0
    uneven: Join | None = None

    def __init__(self, algorithm: Algorithm) -> None:
        self.algorithm = algorithm

    @abstractmethod
    def average(self, has_own: bool) -> bool:
        """Leave the mean gradient in `p.grad`, and return whether all learners can apply it. Collective.

        Args:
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
        if self.algorithm.settings.rounds_gradients:
            return self.algorithm.parameters.dtype.itemsize / 2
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
        """Leave the averaging of gradients to the script's DDP. Only the first call has an effect.

        Args:
            models: The script's DDP modules.
            is_uneven: Whether to support uneven inputs by `Join`, which adds two small all-reduces to a forward pass.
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
        late = self.late()
        if late:
            learners = self.algorithm.learners
            wait = partial(learners.wait_until, what="the sum of the gradients")
            kinds = torch.tensor(gradient_kinds(late, has_own), dtype=torch.int32, device="cpu")
            wait(self._group.on_host.all_reduce(kinds))
            average_gradients(late, has_own, kinds.tolist(), learners.size, self._group, wait)
        if has_own:
            return True
        # The gradients are now equal everywhere. If they are not finite, nobody takes the update.
        gradients = (p.grad for p in self.algorithm.held_parameters() if p.grad is not None)
        return all(bool(gradient.to_dense().isfinite().all()) for gradient in gradients)

    def compression(self, step: int) -> float:
        return 1.0  # a script's `compression` applies only to weights

    def close(self) -> None:
        self._group.free()
        if self.uneven is not None:
            Join(self._ddp, enable=False)  # constructing it is what turns the models' join hooks off
