"""An accelerate script whose main process is replaced: accelerate_replacement.py FOLDER epochs|intervals|own.

It has eight parts of ten steps. The second unfreezes a layer, and the third freezes another. With `intervals` the job
is asynchronous.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

import horovod_dpsgd as dpsgd
from horovod_dpsgd.integrations.accelerate import DecentralizedAccelerator


class Notes(dict):
    state_dict, load_state_dict = dict.copy, dict.update


def parts():
    if loop == "epochs":
        yield from optimizer.epochs(8, loader)
    elif loop == "intervals":
        for interval in optimizer.intervals(80, loader, every=10):
            yield optimizer.steps_taken // 10, (batch for _, batch in interval)
    else:
        while notes["epoch"] < 8:
            yield notes["epoch"], loader
            notes["epoch"] += 1


def steer(network):
    if dpsgd.rank() == 0 and network.status.step >= 30 and not (folder / "died").exists():
        (folder / "died").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    while dpsgd.rank() == 1 and network.status.step > 40 and not (folder / "back").exists():
        if any(peer.inbox for peer in list(network.peers.values())) or network.training():
            break
        (folder / "waiting").touch()
        time.sleep(0.02)  # until the replacement asks for a state


folder, loop = Path(sys.argv[1]), sys.argv[2]
is_replacement = (folder / "died").exists()
# Catching up into a later epoch would make the script's own counter skip one (docs/special-cases.md)
while is_replacement and loop == "own" and not (folder / "waiting").exists():
    time.sleep(0.02)
accelerator = DecentralizedAccelerator(
    gradient_accumulation_steps=2, rescale_updates=True, asynchronous=loop == "intervals"
)
# A path cannot be sent. Whether an object holds one changes during training, and differs between learners
later, at_start = Notes(), Notes(path=folder if is_replacement else None)
accelerator.register_for_checkpointing(later, at_start, notes := Notes(epoch=0), Notes(path=folder))
torch.manual_seed(0)
model, teacher = nn.Sequential(nn.Linear(3, 3).requires_grad_(False), nn.Linear(3, 3), nn.Linear(3, 3)), nn.Linear(1, 1)
loader = DataLoader(torch.randn(76, 3), 2, shuffle=True)  # the last step of a pass has only one batch
model, teacher, optimizer, loader = accelerator.prepare(model, teacher, torch.optim.Adam(model.parameters()), loader)
lengths, was_main = [], loop == "own" and accelerator.is_main_process
for part, batches in parts():
    if part in (1, 2):
        model[part - 1].requires_grad_(part == 1)
    lengths.append(0)
    for batch in batches:
        steer(dpsgd.init().membership.network)
        with accelerator.accumulate(model):
            accelerator.backward((model(batch) - batch).square().mean())
            optimizer.step()
            optimizer.zero_grad()
        lengths[-1] += 1
        if part == 1:
            later["path"] = folder
            notes["mark"] = nn.init.constant_(teacher.bias, 7).item()
        if is_replacement and accelerator.sync_gradients:
            (folder / "back").touch()
        if loop == "own" and part == 0 and lengths[-1] == 4 and not was_main:
            accelerator.save_state(folder / "alone")
    if lengths[-1]:
        accelerator.save_state(folder / f"step-{optimizer.steps_taken}")
with accelerator.averaged():
    result = {"marks": [notes.get("mark"), teacher.bias.item()], "step": optimizer.steps_taken}
    result |= {"trains": [layer.weight.requires_grad for layer in model], "mean": model[0].weight.tolist()}
    (folder / f"{dpsgd.rank()}.json").write_text(json.dumps(result | {"has_empty_parts": 0 in lengths}))
