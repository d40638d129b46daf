"""Train by SSGD, synchronous SGD, in which all learners apply the mean of their gradients (eq. 1 of the paper).

    w(t+1) = w(t) - alpha mean_j grad L_j(w(t))

| who trains | gradients are averaged |
|---|---|
| the training loop under mpirun | by Horovod (`gradients.with_horovod`) |
| the training loop under torchrun, or without a usable Horovod | by DistributedDataParallel (`gradients.with_ddp`) |
| the training loop with `shard_model` | by FSDP2 (`training.sharding`) |
| a script with DPSGD_ALGO=ssgd | after the backward pass, unless the script has DistributedDataParallel (`gradients`) |
"""

import logging
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from importlib.util import find_spec
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.averaging import averaged
from horovod_dpsgd.algorithms.base import Settings
from horovod_dpsgd.algorithms.gradients import Gradients
from horovod_dpsgd.algorithms.learner.replica import Replica
from horovod_dpsgd.job.groups.torch_distributed import can_use_nccl
from horovod_dpsgd.job.learners import Learners

log = logging.getLogger(__name__)


class SSGD(Adaptable):
    """Synchronous SGD around any PyTorch optimizer. Its first four arguments are those of `Algorithm`.

    Args:
        way: The class that averages the gradients. By default Horovod does, or DDP if Horovod cannot.
        replica: The ranks of this learner. By default it has one.
    """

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
        self.gradient_backend = self.gradients.backend
        self._is_updated = False  # whether the optimizer has taken this step already, with a closure

    def network(self, module: nn.Module) -> nn.Module:
        return self.gradients.network(module)

    def begin_step(self) -> None:
        return None  # nothing is sent before the first gradient is ready

    def micro_batch(self, is_last: bool) -> AbstractContextManager[None]:
        return self.gradients.micro_batch(is_last)

    def end_step(self, update: bool = True) -> None:
        if not self._is_updated:
            is_usable = self.gradients.average(has_own=update)  # g_a = mean_j grad L_j(w(t))
            if is_usable:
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
            self.gradients.average(has_own=True)
            if loss is None:
                return None
            return self.learners.mean(torch.as_tensor(loss).detach())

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
        """Calculate the bytes of a ring all-reduce. Between two hosts, Open MPI sends only about half as many."""
        nbytes = round(self.parameters.nbytes / self.gradients.compression(step))
        within_learner = self.replica.bytes_sent(has_exchanged=False, between_nodes=between_nodes)
        return self.learners.ring_all_reduce_bytes(nbytes, between_nodes) + within_learner

    def close(self) -> None:
        self.gradients.close()


def _prepare_default(model: nn.Module, learners: Learners) -> type[Gradients]:
    """Return Horovod's way if all learners can use it, or else DDP's, with the model ready for it. Collective."""
    if learners.group.uses_mpi:
        # Horovod refuses other layouts, such as channels-last. DDP gets the same, so that either can resume a run.
        for p in model.parameters():
            p.data = p.data.contiguous()
        if _can_all_use_horovod(next(model.parameters()), learners):
            from horovod_dpsgd.algorithms.gradients.with_horovod import ByHorovod

            return ByHorovod
    from horovod_dpsgd.algorithms.gradients.with_ddp import ByDDP

    return ByDDP


def _can_all_use_horovod(weight: torch.Tensor, learners: Learners) -> bool:
    """Return whether Horovod works on every rank, on the device of this weight. If not, log why. Collective."""
    has_own_gpus = can_use_nccl(learners.group, weight.device if weight.is_cuda else None)
    problems = learners.gather(_why_not_horovod(weight.is_cuda, has_own_gpus))
    for rank, problem in enumerate(problems):
        if problem:
            if learners.rank == 0:
                where = "" if all(problems) else f" on rank {rank}"
                log.warning("SSGD uses PyTorch's DDP, because Horovod%s %s", where, problem)
            return False
    return True


def _why_not_horovod(is_on_gpu: bool, has_own_gpus: bool) -> str | None:
    """Return why Horovod cannot average this rank's gradients, or None if it can."""
    if find_spec("horovod") is None:
        return "is not installed"
    try:
        from horovod.torch import cuda_built, mpi_built, nccl_built, rocm_built
    except Exception as error:  # a build for another PyTorch raises a class of Horovod's own
        return "cannot be imported: " + str(error).partition("\n")[0]
    if not mpi_built():
        return "was built without MPI"
    if is_on_gpu and not (cuda_built() or rocm_built()):
        return "was built for CPUs (`make env HOROVOD=nccl` builds it for GPUs)"
    if is_on_gpu and nccl_built() and not has_own_gpus:
        return "needs a GPU for each rank"
    return None
