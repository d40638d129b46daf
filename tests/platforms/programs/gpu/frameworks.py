"""Trainer, accelerate and Lightning average weights, on the device that is named. Usage: frameworks.py DEVICE FOLDER

With a GPU for each rank the default process group has two backends, which waits and timeouts must both cover.
"""

import sys
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest
import torch
from accelerate.utils import InitProcessGroupKwargs, gather_object
from lightning.pytorch import LightningModule, Trainer
from torch import distributed
from torch.utils.data import DataLoader
from transformers import Trainer as TransformersTrainer
from transformers import TrainingArguments

import horovod_dpsgd as dpsgd
from horovod_dpsgd.integrations.accelerate import DecentralizedAccelerator
from horovod_dpsgd.integrations.lightning import DecentralizedStrategy
from horovod_dpsgd.integrations.transformers import decentralized
from horovod_dpsgd.job import whereabouts
from horovod_dpsgd.job.waiting import StallError

DEVICE, FOLDER = sys.argv[1:]
DATA = [{"x": torch.tensor([float(number)])} for number in range(8)]
RATE = 0.5
MEAN = -RATE * sum(range(8)) / 2  # of the two ranks' weights, after each has seen its half of the data
TIMEOUT = timedelta(hours=3)
whereabouts.TELL_AFTER = whereabouts.LISTEN_EVERY = whereabouts.BUSY_NOTICE_EVERY = 0.1


class Scale(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))
        self.seen: list[float] = []

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        assert x.device.type == self.weight.device.type == DEVICE
        self.seen.append(self.weight.item())
        return {"loss": (self.weight * x).sum()}

    def training_step(self, batch: dict[str, torch.Tensor]) -> torch.Tensor:
        return self(**batch)["loss"]

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), RATE)


def check_timeout() -> None:
    for device in ("cpu", "cuda"):
        assert distributed.group.WORLD._get_backend(torch.device(device)).options._timeout == TIMEOUT


def with_transformers(model: Scale, ranks: int) -> None:
    trainer_class = decentralized(TransformersTrainer, ranks_per_learner=ranks)
    options = {"num_train_epochs": 1, "per_device_train_batch_size": 1, "max_grad_norm": 0, "save_strategy": "no"}
    if ranks == 1:  # later arguments must not bring back the default
        options["ddp_timeout"] = TIMEOUT.seconds
    arguments = TrainingArguments(FOLDER, lr_scheduler_type="constant", use_cpu=DEVICE == "cpu", **options)
    check_timeout()
    trainer_class(model, arguments, train_dataset=DATA, optimizers=(model.configure_optimizers(), None)).train()


def with_accelerate(model: Scale, ranks: int) -> None:
    handlers = [InitProcessGroupKwargs(timeout=TIMEOUT)]
    accelerator = DecentralizedAccelerator(cpu=DEVICE == "cpu", kwargs_handlers=handlers, ranks_per_learner=ranks)
    check_timeout()
    model, optimizer, loader = accelerator.prepare(model, model.configure_optimizers(), DataLoader(DATA))
    for batch in loader:
        optimizer.zero_grad()
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()
    if accelerator.is_main_process:
        accelerator.save_state(Path(FOLDER, f"alone-{ranks}"))
    assert gather_object([dpsgd.rank()]) == [0, 1]
    if ranks == 1:
        check_a_lone_save_before_an_evaluation(accelerator, model)


def check_a_lone_save_before_an_evaluation(accelerator: DecentralizedAccelerator, model: Scale) -> None:
    """The barrier stands for the one with which rank 0's `averaged()` would begin, so that the script can go on."""
    job = dpsgd.init()
    metric = torch.ones(1, device=accelerator.device)
    if job.rank == 0:
        accelerator.save_model(model, FOLDER)
        with pytest.raises(StallError, match="wait_for_everyone"):
            replace(job, stall_timeout=1).barrier()
        accelerator.gather(metric)
    else:
        with accelerator.averaged():
            assert accelerator.gather(metric).sum().item() == 2
        job.barrier()


def with_lightning(model: Scale, ranks: int) -> None:
    options = {"max_epochs": 1, "devices": 2, "barebones": True, "default_root_dir": FOLDER}
    strategy = DecentralizedStrategy(ranks_per_learner=ranks, timeout=TIMEOUT)
    check_timeout()
    Trainer(accelerator=DEVICE, strategy=strategy, **options).fit(model, DataLoader(DATA))


for train in (with_transformers, with_accelerate, with_lightning):
    for ranks in (1, 2):
        model = Scale()
        train(model, ranks)
        assert dpsgd.init().mean_of(model.weight.item()) == MEAN, train
        first, second = dpsgd.init().gather(model.seen)
        assert (first == second) == (ranks == 2), train
    distributed.destroy_process_group()  # so that the next framework makes it
print("ended")
