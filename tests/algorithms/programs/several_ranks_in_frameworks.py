"""Trainer, accelerate and Lightning with ranks_per_learner=2. Usage: several_ranks_in_frameworks.py FOLDER"""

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

job, STEPS, RATE = dpsgd.init(), 3, 0.5
LIMIT = (job.size / 2) ** 0.5  # what `scale_clipping` makes of 1
DATA = [{"x": torch.zeros(1)}] * (2 * STEPS * job.size)  # two batches are accumulated


class Scale(LightningModule):
    """The gradients of a learner's ranks are 9 and -3. Their mean is clipped; clipped one by one they cancel."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": self.weight.sum() * (-3 if job.rank % 2 else 9)}

    def training_step(self, batch: dict[str, torch.Tensor]) -> torch.Tensor:
        return self(**batch)["loss"]

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), RATE)


def with_transformers(model: Scale) -> None:
    trainer_class = decentralized(TransformersTrainer, ranks_per_learner=2)
    options = {"num_train_epochs": 1, "per_device_train_batch_size": 1, "gradient_accumulation_steps": 2}
    arguments = TrainingArguments(sys.argv[1], lr_scheduler_type="constant", use_cpu=True, save_steps=2, **options)
    trainer_class(model, arguments, train_dataset=DATA, optimizers=(model.configure_optimizers(), None)).train()


def with_accelerate(model: Scale) -> None:
    accelerator = DecentralizedAccelerator(cpu=True, gradient_accumulation_steps=2, ranks_per_learner=2)
    model, optimizer, loader = accelerator.prepare(model, model.configure_optimizers(), DataLoader(DATA))
    for batch in loader:
        with accelerator.accumulate(model):
            accelerator.backward(model(**batch)["loss"])
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 1)
            optimizer.step()
            optimizer.zero_grad()


def with_lightning(model: Scale) -> None:
    options = {"max_epochs": 1, "accumulate_grad_batches": 2, "gradient_clip_val": 1, "barebones": True}
    strategy = DecentralizedStrategy(ranks_per_learner=2)
    Trainer(accelerator="cpu", strategy=strategy, **options).fit(model, DataLoader(DATA))


for train in (with_transformers, with_accelerate, with_lightning):
    train(model := Scale())
    torch.testing.assert_close(model.weight.item(), -RATE * STEPS * LIMIT, rtol=0, atol=1e-5)
    if job.rank == 0:
        print(f"{train.__name__}: passed")
