"""Learner 1 is replaced, and the job trains on for 150 steps between the newcomer's state and its first step.

Every batch adds 1 to a weight, so an average with the newcomer's old weights would lower learner 0's by 75.

usage: elastic_newcomer.py FOLDER KEYWORDS
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch

import horovod_dpsgd as dpsgd

folder, place = Path(sys.argv[1]), dpsgd.rank()
model = torch.nn.ParameterList([torch.zeros(64)])
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), lr=1), model, **json.loads(sys.argv[2]))
network = dpsgd.init().membership.network
is_new = (folder / "killed").exists()
while is_new and optimizer.steps_taken + 150 > network.training()[0].status.step:
    time.sleep(0.01)
largest = own_steps = 0
last = folder / "last"
while optimizer.steps_taken < (int(last.read_text()) if last.exists() else 10**9):
    time.sleep(0.003)
    model[0].grad = -torch.ones(64)
    optimizer.step()
    largest, own_steps = max(largest, model[0][0].item()), own_steps + 1
    assert model[0][0] > largest - 35, f"the job is set back from {largest} to {model[0][0]}"
    if (place, is_new, own_steps) == (1, False, 5):
        (folder / "killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if is_new and own_steps == 10:
        (folder / "next").write_text(str(optimizer.steps_taken + 100))
        (folder / "next").rename(last)
with optimizer.averaged():
    print(f"{model[0][0] > largest - 35}\n", end="")
