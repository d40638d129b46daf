"""Learners in different collective calls all get the same error, and can go on. With an argument the others end first.

usage: calls_differ.py [STATUS]
"""

import re
import sys

import pytest
import torch

import horovod_dpsgd as dpsgd

learners = dpsgd.init()
first = learners.rank == 0
model = torch.nn.Linear(3, 1)
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)
model(torch.ones(3)).sum().backward()
optimizer.step()

if len(sys.argv) > 1 and not first:
    sys.exit(int(sys.argv[1]))


def evaluate():
    with optimizer.averaged():
        print("evaluated", model.weight, flush=True)


for one, other, words in (
    (evaluate, lambda: learners.mean_of(1.0), "rank 0 is in averaged(), rank 1 in mean_of()"),
    (evaluate, learners.barrier, "rank 0 is in averaged(), rank 1 in a barrier"),
    (
        lambda: learners.gather(1),
        lambda: learners.broadcast(1),
        "rank 0 is in a gathering, rank 1 in a broadcast",
    ),
    (
        lambda: learners.sum(torch.ones(2)),
        lambda: learners.sum(torch.ones(3)),
        "rank 0 is in sum(), for a sum of 2 numbers of type float32, rank 1 in sum(), for a sum of 3",
    ),
):
    with pytest.raises(RuntimeError, match=re.escape(words)):
        (one if first else other)()
with optimizer.averaged():
    assert len({str(each) for each in learners.gather(model.weight.tolist())}) == 1
print("went on", flush=True)
