"""Broadcast a module's buffers among the ranks of a learner, when DistributedDataParallel (DDP) would.

That is before a training pass, and on entering `averaged()`. Trainer and accelerate broadcast after the last backward
pass instead. Only buffers of the state dict are sent, without BatchNorm's statistics.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd.algorithms.learner_gradients import LearnerGradients, Phase
from horovod_dpsgd.gossip.buckets import in_buckets
from horovod_dpsgd.pytorch import ddp, devices
from horovod_dpsgd.pytorch.state import non_persistent_buffers
from horovod_dpsgd.pytorch.tensors import is_writable


def shared_buffers(module: nn.Module) -> dict[str, Tensor]:
    """Return the buffers to broadcast.

    BatchNorm's statistics do not affect training, and are better averaged. Buffers outside the state dict are usually
    constants or caches. So most models have nothing to send.
    """
    norms = [each for each in module.modules() if hasattr(each, "track_running_stats")]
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
    """

    def __init__(self, module: nn.Module, gradients: LearnerGradients, around: DistributedDataParallel | None) -> None:
        self.module = module
        self._gradients = gradients
        self._around = around
        self._is_due = True

    def before_forward(self) -> None:
        """Broadcast, unless the last pass was inside `no_sync()`. One rank alone may evaluate."""
        if not (self.module.training and torch.is_grad_enabled()) or devices.is_capturing():
            return
        if self._is_due and self._gradients.synchronize(Phase.BUFFERS).phase == Phase.BUFFERS:
            self.broadcast()
        self._is_due = getattr(self._around, "would_synchronize", True) and not self._gradients.is_paused

    @contextmanager
    def after_backward(self) -> Iterator[None]:
        """Broadcast after the backward pass in the block, instead of `before_forward`.

        One rank alone may call a module without DDP, or run a backward pass that reaches none of its parameters.
        """
        before = self._gradients.last_pass
        yield
        if self._gradients.last_pass == before or devices.is_capturing():
            return
        if self._gradients.synchronize(Phase.BUFFERS).phase == Phase.BUFFERS:
            self.broadcast()

    def broadcast(self) -> None:
        """Collective among the learner's ranks. A buffer that has another shape on some rank is left out."""
        self._is_due = False
        buffers = shared_buffers(self.module)
        own_layout = {(name, buffer.shape, buffer.dtype) for name, buffer in buffers.items()}
        common = set.intersection(*self._gradients.ranks.gather(own_layout, "the broadcast of buffers"))
        by_dtype: dict[torch.dtype, list[Tensor]] = {}
        for name, _, dtype in sorted(common):
            by_dtype.setdefault(dtype, []).append(buffers[name])

        group = self._gradients.group
        with group.in_sequence(self._gradients.wait) as finish:
            for dtype, tensors in by_dtype.items():
                limit = self._gradients.bucket_elements(sum(t.nbytes for t in tensors), dtype)
                for flat in in_buckets(tensors, limit, dtype, group.device):
                    finish(group.broadcast(flat.view(torch.uint8), 0))
