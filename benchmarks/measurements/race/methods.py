"""Implement each method as a block: it connects the hosts, trains inside, and leaves the final model on all hosts."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

from torch import Tensor, distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.futures import Future
from torch.optim import Optimizer

import horovod_dpsgd as dpsgd
from benchmarks.measurements.race.diloco import by_diloco
from benchmarks.measurements.race.plan import UNCOMPRESSED_STEPS, Run
from horovod_dpsgd.errors import UserError

Training = tuple[nn.Module, Optimizer]  # what the loop calls
Method = Callable[[Run, nn.Module, Optimizer], AbstractContextManager[Training]]
ONE_BUCKET_MB = 1024


def alone(_: Run, model: nn.Module, adamw: Optimizer) -> AbstractContextManager[Training]:
    return nullcontext((model, adamw))


@contextmanager
def by_defaults(run: Run, model: nn.Module, adamw: Optimizer) -> Iterator[Training]:
    optimizer = dpsgd.DecentralizedOptimizer(adamw, model)
    chosen = optimizer.algorithm.settings.compression_ratio
    if chosen != run.option:
        raise UserError(f"the steps were counted with compression={run.option}, but the default here is {chosen}")
    yield model, optimizer
    optimizer.close()


@contextmanager
def by_named_compression(run: Run, model: nn.Module, adamw: Optimizer) -> Iterator[Training]:
    optimizer = dpsgd.DecentralizedOptimizer(adamw, model, compression=run.option)
    yield model, optimizer
    optimizer.close()


@contextmanager
def by_horovod(_: Run, model: nn.Module, adamw: Optimizer) -> Iterator[Training]:
    import horovod.torch as hvd

    hvd.init()
    yield model, hvd.DistributedOptimizer(adamw, model.named_parameters(), hvd.Compression.fp16)
    hvd.shutdown()  # or its thread would use the link and the core during the next method's run


@contextmanager
def by_ddp(_: Run, model: nn.Module, adamw: Optimizer) -> Iterator[Training]:
    module = nn.parallel.DistributedDataParallel(model, init_sync=False, forward_sync_buffers=False)
    module.register_comm_hook(None, fp16_compress_hook)
    yield module, adamw


@contextmanager
def by_powersgd(run: Run, model: nn.Module, adamw: Optimizer) -> Iterator[Training]:
    # The hook starts all-reduces in callbacks. With several buckets, gloo's ranks could start them in different orders
    module = nn.parallel.DistributedDataParallel(
        model, init_sync=False, forward_sync_buffers=False, bucket_cap_mb=ONE_BUCKET_MB
    )
    module.register_comm_hook(PowerSGDState(None, run.option, UNCOMPRESSED_STEPS), _fp16_then_powersgd)
    yield module, adamw


def _fp16_then_powersgd(state: PowerSGDState, bucket: distributed.GradBucket) -> Future[Tensor]:
    """Like PyTorch's hook, which would send its first steps in float32."""
    if state.iter >= state.start_powerSGD_iter:
        return powerSGD_hook(state, bucket)
    state.maybe_increase_iter(bucket)
    return fp16_compress_hook(state.process_group, bucket)


ON_TWO_HOSTS: dict[str, Method] = {
    "local": alone,
    "dpsgd": by_defaults,
    "compressed": by_named_compression,
    "horovod": by_horovod,
    "powersgd": by_powersgd,
    "diloco": by_diloco,
}
# These compute the same updates. On one host the library would choose no compression, and gloo needs no Horovod
ON_ONE_HOST = ON_TWO_HOSTS | {"dpsgd": by_named_compression, "horovod": by_ddp}
