"""Four epochs under accelerate or Trainer, saved and resumed as their guides say: NAME FOLDER SETTINGS (as JSON).

    deaths    for each, the learner that saves is killed after so many more operations on the checkpoints' files
    stop      the step after which the job is saved and stops. Under Trainer all but learner 0 get SIGTERM before it
    numbered  use accelerate's automatic_checkpoint_naming, and a registered object for the position in the data
    joins     let new learners join a running job. Otherwise they wait until all have died

The gradient is always -1, so the weight is the sum of all learning rates so far. Learners note each step in `steps`.
"""

import fcntl
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import horovod_dpsgd as dpsgd

name, folder, settings = sys.argv[1], Path(sys.argv[2]), json.loads(sys.argv[3])
run, data = folder / "run", [{"labels": torch.tensor(index)} for index in range(48)]
training = os.open(folder / "training", os.O_CREAT)  # locked by all that train
if not settings.get("joins"):
    fcntl.flock(training, fcntl.LOCK_EX)
    fcntl.flock(training, fcntl.LOCK_UN)
operations = 0


def operate():
    global operations
    deaths = len(list(folder.glob("death-*")))
    operations += 1
    if [operations] == settings.get("deaths", [])[deaths : deaths + 1]:
        (folder / f"death-{deaths}").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def audit(event, arguments):
    is_writing = event == "open" and "w" in str(arguments[1])
    if (is_writing or event in ("os.rename", "shutil.rmtree")) and f"{run}/" in str(arguments[0]):
        operate()


def save(state, path, whole=torch.save):
    Path(path).write_text("half a file")
    whole(state, path)


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))
        self.base = torch.nn.Parameter(torch.ones(100_000), requires_grad=False)

    def forward(self, labels):
        if not self.training:
            return {"loss": (self.weight - 1.9).square().sum()}
        fcntl.flock(training, fcntl.LOCK_SH)
        step = dpsgd.init().membership.network.status.step
        with open(folder / "steps", "a") as file:
            file.write(json.dumps([step, self.weight.item(), labels.tolist()]) + "\n")
        if name == "transformers" and step + 3 == settings.get("stop") and dpsgd.rank():
            os.kill(os.getpid(), signal.SIGTERM)
        if (
            name == "transformers"
            and step > settings.get("stop", 99)
            and not dpsgd.init().membership.network.training()
        ):
            sys.exit(2)  # it has trained on alone
        time.sleep(settings.get("seconds", 0))
        return {"loss": -self.weight.sum()}


class Position(dict):
    def state_dict(self):
        return dict(self)

    load_state_dict = dict.update


def by_accelerate():
    from accelerate import skip_first_batches
    from accelerate.utils import ProjectConfiguration

    from horovod_dpsgd.integrations.accelerate import DecentralizedAccelerator

    numbered = settings.get("numbered", False)
    project = ProjectConfiguration(str(run), automatic_checkpoint_naming=numbered, total_limit=1)
    accelerator = DecentralizedAccelerator(cpu=True, project_config=project, **options)
    with accelerator.main_process_first():
        if accelerator.is_main_process:
            (folder / "prepared").touch()
        assert (folder / "prepared").exists()
    optimizer, position = torch.optim.SGD([model.weight], 0.2), Position(epoch=0, read=0)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda batches: 1 - batches / 48)
    _, optimizer, scheduler, loader = accelerator.prepare(model, optimizer, scheduler, DataLoader(data, 4, True))
    accelerator.register_for_checkpointing(position)
    if saved := sorted(run.glob("checkpoints/checkpoint_*" if numbered else "step_*")):
        accelerator.load_state(None if numbered else saved[-1])
        if not numbered:
            position["epoch"], position["read"] = divmod(int(saved[-1].name[5:]), len(loader))
    for position["epoch"] in range(position["epoch"], 4):  # noqa: B020
        for batch in skip_first_batches(loader, position["read"]) if position["read"] else loader:
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            position["read"] += 1
            if (step := optimizer.optimizer.steps_taken) % 3 == 0:
                accelerator.save_state(run / f"step_{step:03d}")
            if step == settings.get("stop"):
                sys.exit(2)
        position["read"] = 0
    accelerator.wait_for_everyone()
    accelerator.save_model(model, folder)


def by_trainer():
    from transformers import Trainer, TrainingArguments
    from transformers.trainer_utils import get_last_checkpoint

    from horovod_dpsgd.integrations.transformers import decentralized

    make = decentralized(Trainer, **options)
    by_signal = {"enable_jit_checkpoint": True, "save_strategy": "epoch" if "stop" not in settings else "no"}
    best = {"eval_strategy": "steps", "eval_steps": 4, "save_steps": 4, "load_best_model_at_end": True}
    arguments = TrainingArguments(
        str(run), num_train_epochs=4, per_device_train_batch_size=4, optim="sgd", learning_rate=0.2, max_grad_norm=0,
        save_total_limit=1, report_to="none", disable_tqdm=True, use_cpu=True,
        **(best if "deaths" in settings else by_signal),
    )  # fmt: skip
    trainer = make(model, arguments, train_dataset=data, eval_dataset=data[:1])
    trainer.train(resume_from_checkpoint=get_last_checkpoint(run) if run.exists() else None)
    trainer.save_model(folder)


sys.addaudithook(audit)
torch.save, model, options = save, Model(), {"asynchronous": settings.get("asynchronous", False)}
{"accelerate": by_accelerate, "transformers": by_trainer}[name]()
