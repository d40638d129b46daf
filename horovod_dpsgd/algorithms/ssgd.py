"""SSGD, synchronous SGD (eq. 1 of the paper), with Horovod's all-reduce.

w(t+1) = w(t) - alpha mean_j grad L_j(w(t))
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any

import horovod.torch as hvd
import torch
from torch import Tensor, nn

from horovod_dpsgd.algorithms.averaging import averaged
from horovod_dpsgd.algorithms.base import Algorithm, Settings
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job.learners import Learners

BUCKET_BYTES = 25 * 2**20  # the default of PyTorch's DistributedDataParallel


class SSGD(Algorithm):
    """Synchronous SGD around any PyTorch optimizer: Horovod averages the gradients during the backward pass."""

    name = "ssgd"

    def __init__(
        self, optimizer: torch.optim.Optimizer, model: nn.Module, learners: Learners, settings: Settings
    ) -> None:
        learners.check_mpi(f"--algo {self.name}")
        check_built_for(next(model.parameters()).device)
        if not hvd.is_initialized():
            _configure(learners.stall_timeout)
            hvd.init(comm=learners.world)
        for p in model.parameters():
            p.data = p.data.contiguous()  # Horovod refuses gradients in any other layout (channels-last, transposed)
        super().__init__(optimizer, model, learners, settings)
        # Typed Any: Horovod adds methods. Frozen parameters are named too, since `optimizer` may hold them
        self.optimizer: Any = hvd.DistributedOptimizer(
            optimizer,
            named_parameters=model.named_parameters(),
            groups=buckets(self.parameters.parameters),
            backward_passes_per_step=settings.accumulate,  # Horovod sums their gradients, and reduces during the last
        )

    def begin_step(self) -> None:
        return None  # Horovod starts when the first gradient is ready

    def end_step(self) -> None:
        start = time.perf_counter()
        self._send_unused()
        # Horovod's own stall check does not work while a learner is frozen, because Horovod itself waits for it then
        self.learners.wait_until(self._reduced, "the all-reduce of gradients")
        self.optimizer.synchronize()  # g_a = mean_j grad L_j(w(t))
        self.exposed_seconds = time.perf_counter() - start
        self.clip_gradients()  # only now: Horovod's thread was still averaging the gradients
        with self.optimizer.skip_synchronize():
            self.optimizer.step()  # w(t+1) = w(t) - alpha g_a
        self.step += 1

    def _send_unused(self) -> None:
        """All-reduce zeros for each parameter that got no gradient on this learner in this step.

        Another learner may have a gradient for it, and then reduces the whole bucket. Horovod would reduce the rest of
        this learner's bucket tensor by tensor, and both learners would wait for ever.
        """
        for p in self.optimizer._requires_update:  # empty if there is only one learner
            for _ in range(self.optimizer._allreduce_delay[p]):  # backward passes that gave no gradient
                if p.grad is None:
                    p.grad = torch.zeros_like(p)
                self.optimizer._make_hook(p)()  # the hook that Horovod calls when a gradient is ready

    def _reduced(self) -> bool:
        """Return whether Horovod has reduced all gradients of the backward pass."""
        return all(hvd.poll(handle) for handle, _ in self.optimizer._handles.values() if handle is not None)

    def averaged(self) -> AbstractContextManager[None]:
        return averaged([], [self.model], self.learners)  # all learners have the weights w_a already

    def bytes_sent(self, step: int, between_nodes: bool = False) -> int:
        """Return the bytes of a ring all-reduce of the gradients."""
        return self.learners.ring_all_reduce_bytes(self.parameters.nbytes, between_nodes)


def buckets(parameters: Sequence[Tensor], nbytes: int = BUCKET_BYTES) -> list[list[Tensor]]:
    """Return the parameters in buckets of up to `nbytes`, in the order of the backward pass.

    A parameter larger than that has a bucket of its own. By default Horovod reduces together whatever is ready at the
    time. This changes the rounding of sums, so two runs with the same seed drift apart. Fixed buckets make runs
    repeatable, and still overlap with the backward pass.
    """
    groups: list[list[Tensor]] = []
    free = 0
    for p in reversed(parameters):
        size = p.numel() * p.element_size()
        if size > free or not groups:
            groups.append([])
            free = nbytes
        groups[-1].append(p)
        free -= size
    return groups


def check_built_for(device: torch.device) -> None:
    """Raise MachineError for a GPU if Horovod was built for CPUs: the first all-reduce would end the job."""
    if device.type == "cuda" and not (hvd.cuda_built() or hvd.rocm_built()):
        raise MachineError(
            "Horovod was built for CPUs, so SSGD trains only there: build it for GPUs (HOROVOD_GPU_OPERATIONS=NCCL make"
            " env), or take another algorithm"
        )


def _configure(stall_timeout: float) -> None:
    """Set the environment variables that Horovod reads when it starts, except those that the user has set."""
    os.environ.setdefault("HOROVOD_DISABLE_GROUP_FUSION", "1")
    if stall_timeout:
        # Horovod ends the job only if it checks for stalls at shorter intervals than the time it allows
        os.environ.setdefault("HOROVOD_STALL_SHUTDOWN_TIME_SECONDS", str(max(2, math.ceil(stall_timeout))))
        os.environ.setdefault("HOROVOD_STALL_CHECK_TIME_SECONDS", str(max(1, min(60, int(stall_timeout / 2)))))
