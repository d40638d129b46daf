"""Average SSGD's gradients with Horovod's all-reduce, during the backward pass."""

import atexit
import logging
import math
import os
import sys
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import horovod.torch as hvd
import torch
from torch import Tensor

from horovod_dpsgd.algorithms.base import Algorithm
from horovod_dpsgd.algorithms.gradients import Gradients
from horovod_dpsgd.gossip.buckets import grouped
from horovod_dpsgd.pytorch import timeline
from horovod_dpsgd.system.processes import at_orderly_exit

log = logging.getLogger(__name__)

BUCKET_BYTES = 25 * 2**20  # the default of PyTorch's DistributedDataParallel


class ByHorovod(Gradients):
    """Lets the hooks of a `hvd.DistributedOptimizer` average the gradients. It starts Horovod if that is needed."""

    backend = "horovod"

    def __init__(self, algorithm: Algorithm) -> None:
        super().__init__(algorithm)
        if not hvd.is_initialized():
            _configure(algorithm.learners.stall_timeout)
            hvd.init(comm=algorithm.learners.world)
            atexit.unregister(hvd.shutdown)  # it waits for all learners
            at_orderly_exit(hvd.shutdown)
        if algorithm.settings.compressed and algorithm.learners.rank == 0:
            log.warning("Horovod has no compression to bfloat16, so it sends the gradients in fp16")
        # Used only for the all-reduce, not to update. Frozen parameters are named too, as the optimizer may hold them
        self.optimizer: Any = hvd.DistributedOptimizer(
            algorithm.optimizer,
            named_parameters=algorithm.model.named_parameters(),
            compression=hvd.Compression.fp16 if algorithm.settings.rounds_gradients else hvd.Compression.none,
            groups=buckets(algorithm.parameters.parameters),
            backward_passes_per_step=algorithm.settings.accumulate,  # Horovod reduces their sum, during the last
        )

    def micro_batch(self, is_last: bool) -> AbstractContextManager[None]:
        # Horovod counts down each parameter's backward passes, but their number may differ between steps and ranks
        self.optimizer.set_backward_passes_per_step(1 if is_last else sys.maxsize)
        return nullcontext()

    @timeline.section("waiting_for_partners")
    def average(self, has_own: bool) -> bool:
        start = time.perf_counter()
        self._send_unused()
        # Horovod's own stall check does not work while a learner is frozen, because Horovod itself waits for it then
        self.algorithm.learners.wait_until(self._reduced, "the all-reduce of gradients")
        self.optimizer.synchronize()
        self.exposed_seconds = time.perf_counter() - start
        return True

    def _send_unused(self) -> None:
        """All-reduce zeros for each parameter that got no gradient on this learner in this step.

        Another learner may have a gradient for it, and then reduces the whole bucket. Horovod would reduce the rest of
        this learner's bucket tensor by tensor, and both learners would wait forever.
        """
        for p in self.optimizer._requires_update:  # empty if there is only one learner
            for _ in range(self.optimizer._allreduce_delay[p]):  # backward passes that gave no gradient
                if p.grad is None:
                    p.grad = torch.zeros_like(p)
                self.optimizer._make_hook(p)()  # the hook that Horovod calls when a gradient is ready

    def _reduced(self) -> bool:
        """Return whether Horovod has reduced all gradients of the backward pass."""
        return all(hvd.poll(handle) for handle, _ in self.optimizer._handles.values() if handle is not None)


def buckets(parameters: Sequence[Tensor], nbytes: int = BUCKET_BYTES) -> list[list[Tensor]]:
    """Return the parameters in buckets of up to `nbytes`, in the order of the backward pass.

    A parameter larger than that has a bucket of its own. By default Horovod reduces together whatever is ready at the
    time. This changes the rounding of sums, so two runs with the same seed drift apart. Fixed buckets make runs
    repeatable, and still overlap with the backward pass.
    """
    last_first = parameters[::-1]
    return grouped(last_first, [p.nbytes for p in last_first], nbytes)


def _configure(stall_timeout: float) -> None:
    """Set the environment variables that Horovod reads when it starts, except those that the user has set."""
    os.environ.setdefault("HOROVOD_DISABLE_GROUP_FUSION", "1")
    if stall_timeout:
        # Horovod ends the job only if it checks for stalls at shorter intervals than the time it allows
        shutdown_seconds = max(2, math.ceil(stall_timeout))
        check_seconds = max(1, min(60, int(stall_timeout / 2)))
        os.environ.setdefault("HOROVOD_STALL_SHUTDOWN_TIME_SECONDS", str(shutdown_seconds))
        os.environ.setdefault("HOROVOD_STALL_CHECK_TIME_SECONDS", str(check_seconds))
