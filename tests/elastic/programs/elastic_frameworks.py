"""accelerate or Trainer in an elastic job of two learners: elastic_frameworks.py NAME FOLDER [asynchronous].

Learner 0 dies in the second of four epochs, and the other waits in the third until it has been replaced.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import horovod_dpsgd as dpsgd

name, folder, options = sys.argv[1], Path(sys.argv[2]), {"asynchronous": len(sys.argv) > 3}
ranks, seen = dpsgd.size() // 2, {"samples": []}
place, rank = divmod(dpsgd.rank(), ranks)
torch.manual_seed(0)
data = [{"x": x, "labels": x.sum(0, keepdim=True), "index": index} for index, x in enumerate(torch.randn(160, 4))]
training, evaluation = data[:120], data[120:]  # 15 steps an epoch


class Model(torch.nn.Linear):
    def forward(self, x, labels, index):
        if torch.is_grad_enabled():
            if not rank:
                steer(dpsgd.init().membership.network)
            seen["samples"] += index.tolist()
        return {"loss": (super().forward(x) - labels).square().mean(), "index": index}


def steer(network):
    step = network.status.step
    if place == 0 and step > 18 and not (folder / "died").exists():
        (folder / "died").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if place == 1 and step > 32:
        while not network.peers or not (network.training() or any(peer.inbox for peer in network.peers.values())):
            time.sleep(0.02)  # until the new learner asks for a state
    time.sleep(0.01 + 0.02 * place)


def by_accelerate():
    from horovod_dpsgd.integrations.accelerate import DecentralizedAccelerator

    accelerator = DecentralizedAccelerator(log_with="tensorboard", project_dir=folder, **options)
    accelerator.init_trackers("logs")
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, total_iters=4 * 30 * ranks)
    loaders = DataLoader(evaluation, 16), DataLoader(training, 4 // ranks, shuffle=True)
    _, optimizer, scheduler, heldout, loader = accelerator.prepare(model, optimizer, scheduler, *loaders)
    for _ in range(4):
        for batch in loader:
            accelerator.backward(loss := model(**batch)["loss"])
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            accelerator.log({"train/loss": loss.item()}, step=optimizer.optimizer.steps_taken)
            accelerator.print({"loss": loss.item()})
    accelerator.save_state(folder / "state")
    with torch.no_grad(), accelerator.averaged():
        seen["evaluated"] = sum(len(accelerator.gather_for_metrics(model(**batch)["index"])) for batch in heldout)
        seen["weights"] = model.weight.tolist()
    accelerator.save_model(model, folder)
    accelerator.end_training()
    return optimizer.optimizer.steps_taken, scheduler.get_last_lr()[0], accelerator.is_main_process


def by_trainer():
    from transformers import Trainer, TrainingArguments

    from horovod_dpsgd.integrations.transformers import decentralized

    make = decentralized(Trainer, **options)
    arguments = TrainingArguments(
        folder, num_train_epochs=4, per_device_train_batch_size=2 // ranks, gradient_accumulation_steps=2,
        learning_rate=0.1, logging_steps=1, report_to="tensorboard",
        eval_strategy="epoch", save_strategy="epoch", load_best_model_at_end=True, disable_tqdm=True,
    )  # fmt: skip
    trainer = make(model, arguments, train_dataset=training, eval_dataset=evaluation)
    trainer.train()
    seen["evaluated"], seen["weights"] = len(trainer.predict(evaluation).predictions), model.weight.tolist()
    trainer.save_model()
    return trainer.state.global_step, trainer.lr_scheduler.get_last_lr()[0], trainer.is_world_process_zero()


sys.stdout = (folder / f"{os.getpid()}.out").open("w", buffering=1)
model = Model(4, 1)
seen["step"], seen["rate"], seen["is_main"] = {"accelerate": by_accelerate, "transformers": by_trainer}[name]()
(folder / f"{dpsgd.rank()}.json").write_text(json.dumps(seen))
