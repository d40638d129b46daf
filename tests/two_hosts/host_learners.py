"""Each host is one learner. Compares the weights with eq. 2, and prints what each host's network interface has sent.

Usage: mpirun ... host_learners.py, or torchrun ... host_learners.py --ddp
"""

import sys
from pathlib import Path

import torch
from torch import nn

import horovod_dpsgd as dpsgd

RATE, WARM_UP, STEPS = 0.1, 2, 10
if "--ddp" in sys.argv:
    torch.distributed.init_process_group("gloo")
job = dpsgd.init()


def network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(500, 999), nn.Tanh(), nn.Linear(999, 500))


def loss_of(model: nn.Module, step: int, ranks: list[int]) -> torch.Tensor:
    x = torch.cat([torch.randn(2, 500, generator=torch.Generator().manual_seed(100 * step + rank)) for rank in ranks])
    return (model(x) - x).square().mean()


def bytes_sent() -> int:
    job.barrier()
    line = next(line for line in Path("/proc/net/dev").read_text().splitlines() if "eth0:" in line)
    job.barrier()
    return int(line.split(":")[1].split()[8])


def reference() -> nn.Module:
    """Return this host's model, from two learners that each have the batches of a host's ranks."""
    models = [network(), network()]
    for step in range(WARM_UP + STEPS):
        for host, model in enumerate(models):
            model.zero_grad()
            loss_of(model, step, [rank for rank, node in enumerate(job.node_of) if node == host]).backward()
        for one, other in zip(*(model.parameters() for model in models), strict=True):
            mean = (one + other).detach() / 2
            one.data, other.data = mean - RATE * one.grad, mean - RATE * other.grad
    return models[job.node_of[job.rank]]


model = nn.parallel.DistributedDataParallel(network()) if "--ddp" in sys.argv else network()
sgd = torch.optim.SGD(model.parameters(), RATE)
optimizer = dpsgd.DecentralizedOptimizer(sgd, model, ranks_per_learner="host", compression="none")
for step in range(WARM_UP + STEPS):
    if step == WARM_UP:
        before = bytes_sent()
    optimizer.zero_grad()
    loss_of(model, step, [job.rank]).backward()
    optimizer.step()
models = (bytes_sent() - before) / STEPS / sum(p.nbytes for p in model.parameters())
torch.testing.assert_close(list(model.parameters()), list(reference().parameters()), rtol=0, atol=1e-6)
if job.local_rank == 0:
    print(f"{job.hosts[job.rank]} sends {models:.3f} models per step")
