"""SSGD's gradients, averaged by PyTorch's DistributedDataParallel: under torchrun, or where Horovod cannot.

For slow links PyTorch's PowerSGD (Vogels et al. 2019, arXiv 1905.13727) sends each gradient matrix as a product of two
low-rank factors, and adds the approximation error to the next gradient.
"""

import inspect
import time
from datetime import timedelta
from typing import Any

from torch import Tensor, distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd.algorithms.gradients import Gradients
from horovod_dpsgd.job import process_group
from horovod_dpsgd.job.groups.torch_distributed import can_use_nccl
from horovod_dpsgd.pytorch.unused import reaching

FIRST_COMPRESSED = 10  # the first compressed step. PyTorch allows 2, but early gradients change fastest


class ByDDP(Gradients):
    backend = "ddp"
    _compression: PowerSGDState | None = None

    def network(self, module: nn.Module) -> nn.Module:
        learners, parameters, settings = self.algorithm.learners, self.algorithm.parameters, self.algorithm.settings
        learners.group.make_default()
        if not distributed.is_initialized():  # MPI connects the learners
            has_nccl = can_use_nccl(learners.group, parameters.device if parameters.device.type == "cuda" else None)
            process_group.start(learners, "cpu:gloo,cuda:nccl" if has_nccl else "gloo")
        limit = timedelta(seconds=learners.stall_timeout) if learners.stall_timeout else None
        for p in parameters.parameters:
            p.register_post_accumulate_grad_hook(self._note_gradient)
        group, rank = distributed.new_group(timeout=limit), settings.power_sgd_rank
        # PowerSGD sends in callbacks. gloo pairs messages by their order, which several buckets do not keep
        options = {"bucket_cap_mb": 1 + parameters.nbytes // 2**20} if rank else {}
        if "init_sync" in inspect.signature(DistributedDataParallel).parameters:  # PyTorch 2.4 lacks it
            options["init_sync"] = False  # the algorithm has made the weights equal
        network = _Accumulating(settings.accumulate, module, process_group=group, **options)
        if learners.group.uses_mpi:  # in place of Horovod, which accepts unused parameters
            network.register_forward_hook(lambda _module, _inputs, output: reaching(parameters.parameters, output))
        if rank:
            self._compression = PowerSGDState(group, rank, FIRST_COMPRESSED, random_seed=settings.seed)
            network.register_comm_hook(self._compression, powerSGD_hook)
        elif settings.compressed:
            # DDP refuses this hook by its name without NCCL, although gloo adds bfloat16 too
            network.register_comm_hook(group, lambda group, bucket: bf16_compress_hook(group, bucket))
        return network

    def _note_gradient(self, _: Tensor) -> None:
        self._last_gradient = time.perf_counter()

    def average(self, has_own: bool) -> bool:
        self.exposed_seconds = time.perf_counter() - self._last_gradient  # the backward pass has waited for the mean
        return True

    def compression(self, step: int) -> float:
        if self._compression is None and self.algorithm.settings.compressed:
            return self.algorithm.parameters.dtype.itemsize / 2
        if self._compression is None or step <= FIRST_COMPRESSED:
            return 1.0
        rate, *_ = self._compression.compression_stats()
        return rate or 1.0  # 0: no step has been compressed yet


class _Accumulating(DistributedDataParallel):
    """Averages the sum of the gradients of several backward passes, during the last one."""

    def __init__(self, passes: int, module: nn.Module, **options: Any) -> None:
        super().__init__(module, **options)
        self._passes, self._begun = passes, 0

    def forward(self, *inputs: Any, **named: Any) -> Any:
        self._begun += 1
        self.require_backward_grad_sync = self._begun % self._passes == 0
        return super().forward(*inputs, **named)
