"""Trainer or accelerate with `local_checkpoints`: local_frameworks.py NAME FOLDER shared|own LAST_STEP.

It saves every third step, and fails in step LAST_STEP once all have saved. With NAME "signal", Trainer saves only when
learner 1 gets SIGUSR1. Each learner notes its weight before each step. A mean before the last step is an error.
"""

import os
import signal
import sys
from pathlib import Path

import torch

import horovod_dpsgd as dpsgd
from horovod_dpsgd.algorithms import averaging

name, folder, last = sys.argv[1], Path(sys.argv[2]), int(sys.argv[4])
disk, options = folder / f"disk-{dpsgd.rank() * (sys.argv[3] == 'own')}", {"local_checkpoints": True}
data = [{"labels": torch.tensor(index)} for index in range(100)]


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def forward(self, labels):
        step = accelerator.mean.optimizers[0].steps_taken
        os.write(1, f"weight {step} {dpsgd.rank()} {self.weight.item()}\n".encode())
        if (name, step, dpsgd.rank()) == ("signal", 5, 1):
            os.kill(os.getpid(), signal.SIGUSR1)
        if step == last:
            dpsgd.init().mean_of(0)
            sys.exit(2)
        return {"loss": -self.weight.sum() * (1 + dpsgd.rank())}


model, averaging.average_ = Model(), lambda tensors, *_, **__: tensors and sys.exit("a mean was taken")
if name == "accelerate":
    from accelerate.utils import ProjectConfiguration

    from horovod_dpsgd.integrations.accelerate import DecentralizedAccelerator

    project = ProjectConfiguration(str(disk), automatic_checkpoint_naming=True, total_limit=1)
    accelerator = DecentralizedAccelerator(cpu=True, project_config=project, **options)
    _, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 1))
    if list(disk.glob("checkpoints/*")):
        accelerator.load_state()
    while True:
        accelerator.backward(model(None)["loss"])
        optimizer.step()
        optimizer.zero_grad()
        if optimizer.optimizer.steps_taken % 3 == 0:
            accelerator.save_state()
else:
    from transformers import Trainer, TrainingArguments

    from horovod_dpsgd.integrations.transformers import decentralized

    make = decentralized(Trainer, **options)
    arguments = TrainingArguments(
        str(disk), max_steps=20, per_device_train_batch_size=1, optim="sgd", learning_rate=1, max_grad_norm=0,
        lr_scheduler_type="constant", save_total_limit=1, report_to="none", disable_tqdm=True, use_cpu=True,
        **({"enable_jit_checkpoint": True} if name == "signal" else {"save_steps": 3}),
    )  # fmt: skip
    trainer = make(model, arguments, train_dataset=data)
    accelerator = trainer.accelerator
    trainer.train(resume_from_checkpoint=bool(list(disk.glob("checkpoint-*"))))
