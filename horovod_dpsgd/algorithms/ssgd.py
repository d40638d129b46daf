"""SSGD, synchronous SGD (eq. 1 of the paper).

    w(t+1) = w(t) - alpha mean_j grad L_j(w(t))

| who trains | gradients are averaged |
|---|---|
| the training loop under mpirun | by Horovod (`gradients_horovod`) |
| the training loop under torchrun | by DistributedDataParallel (`gradients_ddp`) |
| a script with DPSGD_ALGO=ssgd | after the backward pass, unless the script has DistributedDataParallel (`gradients`) |
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.averaging import averaged
from horovod_dpsgd.algorithms.base import Settings
from horovod_dpsgd.algorithms.gradients import Gradients
from horovod_dpsgd.algorithms.replica import Replica
from horovod_dpsgd.job.learners import Learners


class SSGD(Adaptable):
    """Synchronous SGD around any PyTorch optimizer. way: averages the gradients; by default Horovod or DDP."""

    name = "ssgd"

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        model: nn.Module,
        learners: Learners,
        settings: Settings,
        way: type[Gradients] | None = None,
        replica: Replica | None = None,
    ) -> None:
        self.replica = replica or Replica(optimizer, model, learners)
        way = way or _prepare_default(model, learners)
        super().__init__(optimizer, model, learners, settings)
        self.gradients = way(self)
        self._is_updated = False

    def network(self, module: nn.Module) -> nn.Module:
        return self.gradients.network(module)

    def begin_step(self) -> None:
        return None  # nothing is sent before the first gradient is ready

    def end_step(self, update: bool = True) -> None:
        if not self._is_updated and self.gradients.average(update):  # g_a = mean_j grad L_j(w(t))
            self.clip_gradients()
            self.update()  # w(t+1) = w(t) - alpha g_a
        self.exposed_seconds = self.gradients.exposed_seconds
        self._is_updated = False
        self.step += 1

    def closure(self, closure: Callable[[], Any]) -> Callable[[], Any]:
        """Return a closure that gives the mean loss, and leaves mean gradients. Collective."""

        def mean() -> Any:
            with torch.enable_grad():
                loss = closure()
            self.gradients.average(True)
            return None if loss is None else self.learners.mean(torch.as_tensor(loss).detach())

        self._is_updated = True
        return mean

    def take_ddp(self, models: Sequence[DistributedDataParallel], is_uneven: bool = True) -> None:
        self.gradients.take_ddp(models, is_uneven)

    @property
    def is_overlapped(self) -> bool:
        """Whether all gradients are sent during the backward pass."""
        return not self.gradients.late()

    def averaged(self) -> AbstractContextManager[None]:
        return averaged([], [self.model], self.learners)  # all learners have the weights w_a already

    def bytes_sent(self, step: int, between_nodes: bool = False) -> int:
        """Return the bytes of a ring all-reduce of the gradients."""
        nbytes = round(self.parameters.nbytes / self.gradients.compression(step))
        return self.learners.ring_all_reduce_bytes(nbytes, between_nodes)

    def close(self) -> None:
        self.gradients.close()


def _prepare_default(model: nn.Module, learners: Learners) -> type[Gradients]:
    """Return the default way, with the model ready for it. Import only what is used: Horovod need not be installed."""
    if learners.group.uses_mpi:
        from horovod_dpsgd.algorithms.gradients_horovod import ByHorovod, prepare

        prepare(model)
        return ByHorovod
    from horovod_dpsgd.algorithms.gradients_ddp import ByDDP

    return ByDDP
