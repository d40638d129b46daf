"""Average SSGD's gradients with PyTorch's DistributedDataParallel: under torchrun, or where Horovod cannot.

For slow links PyTorch's PowerSGD (Vogels et al. 2019, arXiv 1905.13727) sends each gradient matrix as a product of two
low-rank factors, and adds the approximation error to the next gradient.
"""

import time
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from datetime import timedelta
from functools import partial
from typing import Any

import torch
from torch import Tensor, distributed, nn
from torch.autograd.graph import get_gradient_edge
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook, fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from horovod_dpsgd.algorithms.gradients import Gradients
from horovod_dpsgd.job import process_group
from horovod_dpsgd.pytorch import backward, ddp, timeline

FIRST_COMPRESSED = 10  # the first compressed step. PyTorch allows 2, but early gradients change fastest


class ByDDP(Gradients):
    """Wraps the network in DDP, which averages the gradients during the backward pass."""

    backend = "ddp"
    _compression: PowerSGDState | None = None
    _hooks: Sequence[RemovableHandle] = ()

    def network(self, module: nn.Module) -> nn.Module:
        settings = self.algorithm.settings
        group = self._new_process_group()
        options = {}
        if settings.power_sgd_rank:
            # PowerSGD sends in callbacks. gloo pairs messages by their order, which several buckets do not keep.
            options["bucket_cap_mb"] = 1 + self.algorithm.parameters.nbytes // 2**20
        options["init_sync"] = False  # the algorithm has made the weights equal
        self._network = _AllowingUnused(module, process_group=group, **options)
        self._hooks = self._network.hooks

        if settings.power_sgd_rank:
            self._compression = PowerSGDState(
                group, settings.power_sgd_rank, FIRST_COMPRESSED, random_seed=settings.seed
            )
            self._network.register_comm_hook(self._compression, powerSGD_hook)
        elif settings.fp16_gradients:
            self._network.register_comm_hook(group, fp16_compress_hook)
        elif settings.compressed:
            # DDP refuses this hook by its name without NCCL, although gloo adds bfloat16 too.
            self._network.register_comm_hook(group, lambda group, bucket: bf16_compress_hook(group, bucket))
        return self._network

    def _new_process_group(self) -> Any:
        """Return a process group of all learners, with their stall timeout. Collective."""
        learners = self.algorithm.learners
        process_group.ensure_default(learners, self.algorithm.parameters.device)
        timeout = timedelta(seconds=learners.stall_timeout) if learners.stall_timeout else None
        return distributed.new_group(timeout=timeout)

    def micro_batch(self, is_last: bool) -> AbstractContextManager[None]:
        return nullcontext() if is_last else self._network.no_sync()

    def average(self, has_own: bool) -> bool:
        self._network.end_step()
        self.exposed_seconds = time.perf_counter() - self._network.last_gradient_at  # DDP has waited for the mean
        return True

    def compression(self, step: int) -> float:
        if self._compression is None:
            return super().compression(step)
        if step <= FIRST_COMPRESSED:
            return 1.0
        rate, *_ = self._compression.compression_stats()
        return rate or 1.0  # 0: no step has been compressed yet

    def close(self) -> None:
        for hook in self._hooks:  # they would keep the model alive
            hook.remove()


class _AllowingUnused(DistributedDataParallel):
    """DDP that averages zeros for the parameters that a backward pass has not reached, as Horovod does.

    They are found after that pass. `find_unused_parameters` searches the graph before it, where it cannot see those
    under reentrant checkpointing, and costs another all-reduce.
    """

    def __init__(self, module: nn.Module, **options: Any) -> None:
        super().__init__(module, **options)
        ids = ddp.in_buckets(self)
        self._reduced: dict[int, Tensor] = {id(p): p for p in module.parameters() if id(p) in ids}
        self._awaited: dict[int, Tensor] = {}  # the parameters whose gradients the all-reduce still lacks
        self._is_averaged = False
        self.last_gradient_at = 0.0
        self._timeline: timeline.Timeline | None = None
        self.hooks = [  # on the nodes that DDP watches, since a tensor's own hook misses undefined gradients
            get_gradient_edge(p).node.register_prehook(partial(self._note_gradient, key))
            for key, p in self._reduced.items()
        ]

    def _note_gradient(self, key: int, _gradients: object) -> None:
        was_awaited = self._awaited.pop(key, None) is not None
        self._is_averaged = was_awaited and not self._awaited
        self.last_gradient_at = time.perf_counter()
        if self._is_averaged and self._timeline:  # the rest of the pass is DDP's wait for the mean
            backward.call_at_end(partial(self._timeline.switch, self._timeline.activity))
            self._timeline.switch("waiting_for_partners")

    def forward(self, *inputs: Any, **named: Any) -> Any:
        self._timeline = timeline.current()  # on a GPU the hooks run in another thread
        if len(self._awaited) < len(self._reduced):  # a backward pass has run since the last forward pass
            self._finish_all_reduce()
        output = super().forward(*inputs, **named)
        if torch.is_grad_enabled() and self.require_backward_grad_sync:
            self._awaited = self._reduced.copy()
        # Buffers are broadcast once in a step. A second time would overwrite what BatchNorm has saved for backward
        self.require_forward_param_sync = False
        return output

    def end_step(self) -> None:
        """Leave the mean gradient in `p.grad`, whichever passes the step has run. Collective."""
        if not (self._is_averaged or self._awaited):  # the last backward pass has bypassed DDP
            self.reducer.prepare_for_backward([])
            self._awaited = self._reduced.copy()
        self._finish_all_reduce()
        self._is_averaged = False
        self.require_forward_param_sync = True

    def _finish_all_reduce(self) -> None:
        """Give a gradient of zeros to each parameter that DDP still waits for."""
        unused = list(self._awaited.values())
        if unused:
            zeros = [p.new_zeros(()).expand_as(p) for p in unused]
            torch.autograd.backward(unused, zeros)
