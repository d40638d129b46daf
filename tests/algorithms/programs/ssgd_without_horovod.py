"""If the last rank lacks Horovod, SSGD and SSGD* use DDP on all ranks, and still follow their equations."""

import sys
from dataclasses import replace

import torch

from horovod_dpsgd import algorithms
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.job.seeds import generator

learners = connect()
learners = replace(learners, hosts=("127.0.1.1",) * len(learners.hosts))  # what a host's name often resolves to
if learners.rank == learners.size - 1:
    sys.modules["horovod"] = None

for name, std in {"ssgd": 0.0, "ssgd-star": 0.1}.items():
    model = torch.nn.Linear(1, 64, bias=False)
    settings = algorithms.Settings(noise_std=std)
    algorithm = algorithms.find(name)(torch.optim.SGD(model.parameters(), 0.1), model, learners, settings)
    network, expected = algorithm.network(model), model.weight.detach().flatten().clone()
    for step in range(3):
        algorithm.begin_step()
        algorithm.optimizer.zero_grad()
        ((network(torch.ones(1)) - learners.rank).square().sum() / 2).backward()
        algorithm.end_step()
        noises = [std * torch.randn(64, generator=generator("noise", 0, rank, step)) for rank in range(learners.size)]
        expected -= 0.1 * sum(expected + noise - rank for rank, noise in enumerate(noises)) / learners.size
    torch.testing.assert_close(model.weight.flatten(), expected)
    assert algorithm.gradient_backend == "ddp"
    algorithm.close()
