"""Broadcast a module's buffers among the ranks of a learner, when DistributedDataParallel (DDP) would.

That is before a training pass, and on entering `averaged()`. Trainer and accelerate broadcast after the last backward
pass instead. Only buffers of the state dict are sent, and usually not BatchNorm's statistics.

DDP also broadcasts before a step's first pass inside `no_sync()`. One rank may run such a pass alone, so that broadcast
takes place in the step before it. The buffers change only in the pass, since the script may read each rank's own first.
This misses what rank 0 writes in between. So it ends after the first step in which all ranks have accumulated.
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
from horovod_dpsgd.pytorch.tensors import is_writable, version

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
        self._has_accumulated = False  # this rank, since the last step
        self._do_all_accumulate = False
        self._versions_at_step = self._versions()
        self._received: dict[str, Tensor] = {}  # in the last step
        self._last_pass = gradients.last_pass  # that a broadcast has followed

    def before_forward(self) -> None:
        """Broadcast, unless the last pass was inside `no_sync()`. One rank alone may evaluate."""
        if not (self.module.training and torch.is_grad_enabled()) or devices.is_capturing():
            return
        is_synchronized = getattr(self._around, "would_synchronize", True) and not self._gradients.is_paused
        may_be_alone = self._around is not None and not (is_synchronized or self._do_all_accumulate)
        self._has_accumulated |= not is_synchronized
        if self._is_due and may_be_alone and self._versions() == self._versions_at_step:
            for name, values in self._received.items():
                self.module.get_buffer(name).data.copy_(values)
        elif self._is_due:
            self._broadcast_if_all_do()
        self._received = {}
        self._is_due = is_synchronized

    def before_step(self) -> None:
        """Broadcast for the next pass, which may be inside `no_sync()`."""
        has_accumulated = self._has_accumulated
        self._has_accumulated = False
        if self._around is None or self._do_all_accumulate or not self._is_due:
            return
        self._versions_at_step = self._versions()
        self._received = {}
        if self._gradients.are_all_in(Phase.BUFFERS):
            self._do_all_accumulate = all(self._gradients.ranks.gather(has_accumulated, BROADCAST))
            self._received = {name: buffer.clone() for name, buffer in self._common().items()}
            self._send(self._received)

    def _versions(self) -> list[object]:
        """Return something that changes when the script writes to a buffer."""
        buffers = shared_buffers(self.module).values()
        return [(buffer.data_ptr(), 0 if buffer.is_inference() else version(buffer)) for buffer in buffers]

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

    def broadcast(self) -> None:
        """Collective among the learner's ranks."""
        self._is_due = False
        self._send(self._common())

    def _common(self) -> dict[str, Tensor]:
        """Return the buffers that have the same shape on all ranks. Collective."""
        buffers = shared_buffers(self.module, self._with_statistics)
        own_layout = {(name, buffer.shape, buffer.dtype) for name, buffer in buffers.items()}
        common = set.intersection(*self._gradients.ranks.gather(own_layout, BROADCAST))
        return {name: buffers[name].data for name, _, _ in sorted(common)}  # a graph may have saved the buffer

    def _send(self, buffers: dict[str, Tensor]) -> None:
        by_dtype: dict[torch.dtype, list[Tensor]] = {}
        for buffer in buffers.values():
            by_dtype.setdefault(buffer.dtype, []).append(buffer)

        group = self._gradients.group
        with group.in_sequence(self._gradients.wait) as finish:
            for dtype, tensors in by_dtype.items():
                limit = self._gradients.bucket_elements(sum(t.nbytes for t in tensors), dtype)
                for flat in in_buckets(tensors, limit, dtype, group.device):
                    finish(group.broadcast(flat.view(torch.uint8), 0))
