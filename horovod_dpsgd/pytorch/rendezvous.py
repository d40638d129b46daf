"""Refuse `init_process_group()` in an elastic job, where PyTorch would only say that RANK is not set."""

from importlib import import_module
from typing import NoReturn

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.pytorch import private


def refuse_process_groups() -> None:
    def refuse(*_args: object, **_kwargs: object) -> NoReturn:
        raise MachineError(
            "an elastic job has no process group: remove init_process_group() and DistributedDataParallel, and use "
            "dpsgd.rank(), dpsgd.size() and optimizer.epochs() (docs/stragglers.md#lightning-and-ddp-scripts)"
        )

    private(import_module("torch.distributed.rendezvous"), "_rendezvous_handlers", "refuse DDP")["env"] = refuse
