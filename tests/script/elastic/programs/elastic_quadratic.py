"""SGD on (w - 1)^2 / 2, where w must rise from 0 to 1, and never fall or overshoot: FOLDER PAUSE KEYWORDS [cuda].

Learner 1 pauses while learner 0 converges: in its "first step", in that of a "newcomer", or in an "evaluation". With
"until the end", learner 0 then waits for it in the final mean.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch

import horovod_dpsgd as dpsgd

folder, pause, place = Path(sys.argv[1]), sys.argv[2], dpsgd.rank()
model = torch.nn.ParameterList([torch.zeros(30_000)])
if "cuda" in sys.argv:  # and a slow link, so that the GPU codes the weights
    torch.cuda.set_device(place)
    model.cuda()
    dpsgd.init().membership.probes.would_arrive = lambda *_: False
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, **json.loads(sys.argv[3]))
highest = 0.0


def step():
    global highest
    time.sleep(0.02)
    model[0].grad = model[0].detach() - float((folder / "paused").exists())
    optimizer.step()
    highest = max(highest, now := model[0].mean().item())
    assert highest - 0.02 < now < 1.01, f"learner {place} has {now} after {highest}"


def pause_learner_1():
    if place == 1:
        (folder / "paused").touch()
        while not (folder / "converged").exists():
            time.sleep(0.02)


assert optimizer.steps_taken >= 0  # which joins the job
if pause == "newcomer" and place == 1 and not (folder / "killed").exists():
    step()
    (folder / "killed").touch()
    os.kill(os.getpid(), signal.SIGKILL)
if pause == "evaluation":
    for _ in next(optimizer.epochs(1, range(3)))[1]:
        step()
    with optimizer.averaged():
        pause_learner_1()
else:
    pause_learner_1()

if place == 0:
    while highest < 0.99:
        step()
    for _ in range(50):
        step()
    (folder / "end").write_text(str(optimizer.steps_taken + 1))
    (folder / "converged").touch()
if pause == "until the end":
    for _ in next(optimizer.epochs(1, range(int((folder / "end").read_text()))))[1]:
        step()
else:
    while not (folder / "last").exists() or optimizer.steps_taken < int((folder / "last").read_text()):
        step()
        if place == 1 and highest > 0.5 and not (folder / "last").exists():
            (folder / "next").write_text(str(optimizer.steps_taken + 30))
            (folder / "next").rename(folder / "last")
with optimizer.averaged():
    assert model[0].mean() > 0.98
assert model[0].mean() > 0.98 and optimizer.is_first == (place == 0)
