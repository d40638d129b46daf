"""Three learners of an asynchronous job with four places fit a linear function, and write what they saw to a folder.

In the first epoch learner 2 stands still while the others train 40 batches. Later learner 1 is replaced.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch.optim.lr_scheduler import ExponentialLR, OneCycleLR

import horovod_dpsgd as dpsgd

EPOCHS, STEPS, LAST = 4, 30, 151
folder, place = Path(sys.argv[1]), dpsgd.rank()


def make():
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)


def cycle(optimizer):
    return OneCycleLR(optimizer, 0.1, total_steps=LAST, div_factor=2)


def rates():
    """Return the schedule of a script that runs alone."""
    scheduler = cycle(plain := make())
    for _ in range(LAST):
        yield plain.param_groups[0]["lr"]
        plain.step()
        scheduler.step()


def batches():
    return sum(len(path.read_text()) for path in folder.glob("*.batches"))


def train(inputs):
    optimizer.zero_grad()
    (model(inputs) - inputs.sum(1, keepdim=True)).square().mean().backward()
    if place == 2 and optimizer.steps_taken > 0 and "stood" not in seen:
        seen["stood"] = before = batches()
        while batches() < min(before + 40, 100):
            time.sleep(0.01)
    time.sleep(0.03 if place == 2 else 0.005)
    with open(folder / f"{place}.batches", "a") as counted:
        counted.write(".")
    step = optimizer.steps_taken
    optimizer.step()
    assert optimizer.param_groups[0]["lr"] == expected[step] or not seen["advances"]  # a new learner's step jumps
    per_step.step()
    seen["advances"].append(optimizer.steps_taken - step)


torch.manual_seed(place)
model = torch.nn.Linear(8, 1)
expected, seen = list(rates()), {"advances": [], "epochs": []}
optimizer = dpsgd.DecentralizedOptimizer(make(), model, asynchronous=True)
per_step, per_epoch = cycle(optimizer), ExponentialLR(make(), 0.5)
optimizer.register_state(per_step, per_epoch)
with optimizer.checkpointing(folder / "checkpoint", every=31):
    for epoch, inputs_of_epoch in optimizer.epochs(EPOCHS, torch.randn(STEPS, 16, 8)):
        for inputs in inputs_of_epoch:
            train(inputs)
        per_epoch.step()
        seen["epochs"].append([optimizer.steps_taken, per_epoch.last_epoch, dpsgd.init().mean_of(place)])
        if (place, epoch) == (1, 1):
            os.kill(os.getpid(), signal.SIGKILL)
    while optimizer.steps_taken < LAST:  # learners pass this end at different steps
        train(torch.randn(16, 8))
seen["distance"] = optimizer.consensus_distance()
with optimizer.averaged():
    seen |= {"mean": model.weight[0].tolist(), "is_first": optimizer.is_first}
(folder / f"{place}.json").write_text(json.dumps(seen))
