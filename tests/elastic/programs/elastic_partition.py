"""Two asynchronous learners are cut off from each other, and the faster one gets far ahead before they reconnect.

Each batch adds 1 to a weight of its learner. The script makes two mistakes that the library should name: the first
gradients are equal, and the learning rates are not.

usage: elastic_partition.py FOLDER
"""

import json
import sys
import time
from pathlib import Path

import torch

import horovod_dpsgd as dpsgd
from horovod_dpsgd.job.elastic.mesh import Discovery

folder, place = Path(sys.argv[1]), dpsgd.rank()
model = torch.nn.ParameterList([torch.zeros(2)])
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), lr=1), model, asynchronous=True)
network, batches, connect = dpsgd.init().membership.network, 0, Discovery._connect_all


def train(done):
    global batches
    while not done():
        time.sleep(0.003)
        rate = 0.5 if place and not (folder / "ready0").exists() else 1.0
        optimizer.param_groups[0]["lr"], model[0].grad = rate, -torch.eye(2)[place] / rate
        optimizer.step()
        batches += 1


def train_until_both_are(where):
    (folder / f"{where}{place}").touch()
    train((folder / f"{where}{1 - place}").exists)


with optimizer.checkpointing(folder / "checkpoint", every=10**6):
    for gradient in (1.0, -1.0):
        model[0].grad = torch.full([2], gradient)
        optimizer.step()
    train(lambda: batches >= 60)  # the reports of learning rates are compared
    Discovery._connect_all = lambda *_: None
    train_until_both_are("ready")
    for peer in network.training().values():
        peer.link.interrupt()
    train(lambda: not network.training())
    goal = optimizer.steps_taken + (10 if place else 100)  # a step of the job takes two batches
    train(lambda: optimizer.steps_taken >= goal)
    (folder / f"next{place}").write_text(str(goal))
    (folder / f"next{place}").rename(folder / f"alone{place}")
    while not (folder / f"alone{1 - place}").exists():
        time.sleep(0.01)
    Discovery._connect_all = connect
    while not network.peers:
        time.sleep(0.01)
    end = max(int((folder / f"alone{each}").read_text()) for each in range(2)) + 100
    train(lambda: optimizer.steps_taken >= end)
    with optimizer.averaged():
        (folder / f"{place}.json").write_text(json.dumps({"mean": model[0].tolist(), "batches": batches}))
