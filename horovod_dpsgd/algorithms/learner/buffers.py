"""Broadcast a module's buffers among the ranks of a learner, when DistributedDataParallel (DDP) would.

That is before a training pass, and on entering `averaged()`. Trainer and accelerate broadcast after the last backward
pass instead. Only buffers of the state dict are sent, and usually not BatchNorm's statistics.

DDP also broadcasts before a step's first pass inside `no_sync()`. One rank may run such a pass alone, which
`status_rounds` finds out. The broadcast then waits for the next pass outside `no_sync()`. Once all ranks have met in a
pass inside it, the script is known to accumulate gradients, and nobody asks any more.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd.algorithms.learner.learner_gradients import LearnerGradients, Phase
from horovod_dpsgd.gossip.buckets import in_buckets
from horovod_dpsgd.pytorch import ddp, devices
from horovod_dpsgd.pytorch.state import non_persistent_buffers
from horovod_dpsgd.pytorch.tensors import is_writable

BROADCAST = "the broadcast of buffers"  # in stall messages


def shared_buffers(module: nn.Module, with_statistics: bool = False) -> dict[str, Tensor]:
    """Return the buffers to broadcast.

    BatchNorm's statistics do not affect training, and are better averaged. Buffers outside the state dict are usually
    constants or caches. So most models have nothing to send.
    """
    norms = [each for each in module.modules() if hasattr(each, "track_running_stats") and not with_statistics]
    statistics = [buffer for norm in norms for buffer in norm.buffers(recurse=False)]
    left_out = ddp.ignored(module) | set(map(id, [*statistics, *non_persistent_buffers(module)]))
    return {
        name: buffer
        for name, buffer in module.named_buffers()
        if id(buffer) not in left_out and type(buffer) is Tensor and is_writable(buffer) and buffer.numel()
    }


class BufferBroadcast:
    """Gives a learner's ranks the buffers of its first rank. DDP's own broadcast would span the whole job.

    Args:
        module: Has the buffers.
        gradients: Connects the learner's ranks.
        around: The script's DDP around the module, or None if a framework would have added one.
        with_statistics: Whether to send BatchNorm's statistics too.
    """

    def __init__(
        self,
        module: nn.Module,
        gradients: LearnerGradients,
        around: DistributedDataParallel | None,
        with_statistics: bool = False,
    ) -> None:
        self.module = module
        self._gradients = gradients
        self._around = around
        self._with_statistics = with_statistics
        self._is_due = True
        self._do_all_accumulate = False
        self._last_pass = gradients.last_pass  # that a broadcast has followed

    def before_forward(self) -> None:
        """Broadcast, unless the last pass was inside `no_sync()`. One rank alone may evaluate."""
        if not (self.module.training and torch.is_grad_enabled()) or devices.is_capturing():
            return
        is_synchronized = getattr(self._around, "would_synchronize", True) and not self._gradients.is_paused
        may_be_alone = self._around is not None and not (is_synchronized or self._do_all_accumulate)
        if self._is_due and may_be_alone:
            are_all_here = self._gradients.are_all_in_unless_alone(Phase.BUFFERS)
            if are_all_here is None:
                return  # the broadcast stays due, as on the ranks without this pass
            if are_all_here:
                self.broadcast(is_accumulating=True)
        elif self._is_due:
            self._broadcast_if_all_do()
        self._is_due = is_synchronized

    @contextmanager
    def after_backward(self) -> Iterator[None]:
        """Broadcast after the backward pass in the block, instead of `before_forward`.

        One rank alone may call a module without DDP, or run a backward pass that reaches none of its parameters.
        """
        before = self._gradients.last_pass
        yield
        if self._gradients.last_pass != before:
            self.after_pass()

    def after_pass(self) -> None:
        """Broadcast once after the last backward pass, unless this module is inside `no_sync()`."""
        is_new = self._last_pass != self._gradients.last_pass
        self._last_pass = self._gradients.last_pass
        if is_new and self._gradients.averages(self.module) and not devices.is_capturing():
            self._broadcast_if_all_do()

    def _broadcast_if_all_do(self) -> None:
        if self._gradients.are_all_in(Phase.BUFFERS):
            self.broadcast()

    def broadcast(self, is_accumulating: bool = False) -> None:
        """Collective among the learner's ranks. A buffer that has another shape on some rank is left out.

        Args:
            is_accumulating: Whether this rank is about to run a pass inside `no_sync()`.
        """
        self._is_due = False
        buffers = shared_buffers(self.module, self._with_statistics)
        own_layout = {(name, buffer.shape, buffer.dtype) for name, buffer in buffers.items()}
        gathered = self._gradients.ranks.gather((own_layout, is_accumulating), BROADCAST)
        layouts, are_accumulating = zip(*gathered, strict=True)
        self._do_all_accumulate |= all(are_accumulating)
        by_dtype: dict[torch.dtype, list[Tensor]] = {}
        for name, _, dtype in sorted(set.intersection(*layouts)):
            by_dtype.setdefault(dtype, []).append(buffers[name].data)  # a graph may have saved the buffer

        group = self._gradients.group
        with group.in_sequence(self._gradients.wait) as finish:
            for dtype, tensors in by_dtype.items():
                limit = self._gradients.bucket_elements(sum(t.nbytes for t in tensors), dtype)
                for flat in in_buckets(tensors, limit, dtype, group.device):
                    finish(group.broadcast(flat.view(torch.uint8), 0))
