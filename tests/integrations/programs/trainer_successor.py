"""Trainer's main process dies, and is replaced: trainer_successor.py FOLDER. A stand-in replaces the Hub."""

import json
import os
import signal
import sys
import time
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace

import torch
from huggingface_hub import HfApi
from transformers import Trainer, TrainerCallback, TrainingArguments

import horovod_dpsgd as dpsgd
from horovod_dpsgd.integrations.transformers import decentralized

folder, pushes, upload = Path(sys.argv[1]), [], Future()
upload.set_result(None)
HfApi.create_repo = lambda _self, repo_id, **_: SimpleNamespace(repo_id=repo_id)
HfApi.upload_folder = lambda _self, repo_id, **_: pushes.append(repo_id) or upload
while (folder / "died").exists() and not (folder / "checkpoint-8").exists():
    time.sleep(0.02)  # so that the survivor has to save


class Regression(torch.nn.Linear):
    def forward(self, features):
        return ((super().forward(features) - 1).abs().mean(),)


class Faults(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        network = dpsgd.init().membership.network
        if dpsgd.rank() == 0 and state.global_step == 4:
            (folder / "died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        while state.global_step > 8 and not (network.training() or any(p.inbox for p in list(network.peers.values()))):
            time.sleep(0.02)  # until the replacement asks for a state


make = decentralized(Trainer, rescale_updates=True)
hub = {"push_to_hub": True, "hub_model_id": "tests/successor"}
arguments = TrainingArguments(folder, max_steps=24, save_steps=8, logging_steps=2, report_to="none", **hub)
data = [{"features": row} for row in torch.randn(400, 3)]
trainer = make(Regression(3, 1), arguments, train_dataset=data, callbacks=[Faults])
trainer.train()
logged = [entry["step"] for entry in trainer.state.log_history if "loss" in entry]
(folder / f"{dpsgd.rank()}.json").write_text(json.dumps({"pushes": pushes, "logged": logged}))
