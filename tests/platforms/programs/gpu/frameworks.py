"""Trainer, accelerate and Lightning average weights, on the device that is named. Usage: frameworks.py DEVICE FOLDER"""

import sys

import torch
from lightning.pytorch import LightningModule, Trainer
from torch.utils.data import DataLoader
from transformers import Trainer as TransformersTrainer
from transformers import TrainingArguments

import horovod_dpsgd as dpsgd
from horovod_dpsgd.integrations.accelerate import DecentralizedAccelerator
from horovod_dpsgd.integrations.lightning import DecentralizedStrategy
from horovod_dpsgd.integrations.transformers import decentralized

DEVICE, FOLDER = sys.argv[1:]
DATA = [{"x": torch.tensor([float(number)])} for number in range(8)]
RATE = 0.5
MEAN = -RATE * sum(range(8)) / 2  # of the two ranks' weights, after each has seen its half of the data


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


def with_transformers(model: Scale, ranks: int) -> None:
    trainer_class = decentralized(TransformersTrainer, ranks_per_learner=ranks)
    options = {"num_train_epochs": 1, "per_device_train_batch_size": 1, "max_grad_norm": 0, "save_strategy": "no"}
    arguments = TrainingArguments(FOLDER, lr_scheduler_type="constant", use_cpu=DEVICE == "cpu", **options)
    trainer_class(model, arguments, train_dataset=DATA, optimizers=(model.configure_optimizers(), None)).train()


def with_accelerate(model: Scale, ranks: int) -> None:
    accelerator = DecentralizedAccelerator(cpu=DEVICE == "cpu", ranks_per_learner=ranks)
    model, optimizer, loader = accelerator.prepare(model, model.configure_optimizers(), DataLoader(DATA))
    for batch in loader:
        optimizer.zero_grad()
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()


def with_lightning(model: Scale, ranks: int) -> None:
    options = {"max_epochs": 1, "devices": 2, "barebones": True, "default_root_dir": FOLDER}
    strategy = DecentralizedStrategy(ranks_per_learner=ranks)
    Trainer(accelerator=DEVICE, strategy=strategy, **options).fit(model, DataLoader(DATA))


for train in (with_transformers, with_accelerate, with_lightning):
    for ranks in (1, 2):
        model = Scale()
        train(model, ranks)
        assert dpsgd.init().mean_of(model.weight.item()) == MEAN, train
        first, second = dpsgd.init().gather(model.seen)
        assert (first == second) == (ranks == 2), train
print("ended")
