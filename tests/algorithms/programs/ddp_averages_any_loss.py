"""SSGD by DDP leaves the mean of the ranks' gradients, however the loss calls the model."""

import copy
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import product

import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.utils.checkpoint import checkpoint

from horovod_dpsgd.algorithms import Settings
from horovod_dpsgd.algorithms.gradients.with_ddp import ByDDP
from horovod_dpsgd.algorithms.ssgd import SSGD
from horovod_dpsgd.job.connecting import connect

STEPS = 3
learners = connect()


@dataclass
class Output:
    loss: torch.Tensor


class Experts(nn.Module):
    """The input decides how many experts are used."""

    def __init__(self):
        super().__init__()
        self.stem = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3))
        self.experts = nn.ModuleList(nn.Linear(3, 3) for _ in range(3))

    def forward(self, x, reentrant=None):
        hidden = self.stem(x)
        for expert in self.experts[: len(x) % 4]:
            hidden = expert(hidden) if reentrant is None else checkpoint(expert, hidden, use_reentrant=reentrant)
        return Output(hidden.sin().sum())


def with_target(model, x):
    loss = model(x).loss
    with torch.no_grad():
        target = model(-x).loss
    return loss * target


def adversarial(model, x):
    (direction,) = torch.autograd.grad(model(x.requires_grad_()).loss, x)
    return model(x + direction).loss


def with_own_backward(model, x):
    model(x).loss.backward()
    return model(-x).loss


LOSSES = [
    lambda model, x: model(x).loss,
    lambda model, x: model(x, reentrant=True).loss,
    lambda model, x: model(x, reentrant=False).loss,
    lambda model, x: model(x).loss * model(x[1:]).loss,
    lambda model, x: model(x).loss + sum(p.square().sum() for p in model.parameters()),
    lambda model, x: getattr(model, "module", model)(x).loss,
    with_target,
    adversarial,
    with_own_backward,
]


def counting(buckets, bucket):
    buckets.append(bucket.index())
    return allreduce_hook(None, bucket)


for loss, (accumulate, is_told) in product(LOSSES, [(1, True), (2, True), (2, False)]):
    model = Experts().double()
    algorithm = SSGD(torch.optim.SGD(model.parameters(), 0), model, learners, Settings(accumulate=accumulate), ByDDP)
    alone, network, buckets = copy.deepcopy(model), algorithm.network(model), []
    network.register_comm_hook(buckets, counting)
    for step in range(STEPS):
        algorithm.begin_step()
        model.zero_grad()
        for p in alone.parameters():
            p.grad = torch.zeros_like(p)
        for part in range(accumulate):
            x = torch.randn(4 + step + 3 * learners.rank + 2 * part, 3, dtype=torch.float64)
            with algorithm.micro_batch(part == accumulate - 1) if is_told else nullcontext():
                loss(network, x).backward()
            loss(alone, x).backward()
        algorithm.end_step()
        averaged, own = (torch.cat([p.grad.flatten() for p in each.parameters()]) for each in (model, alone))
        torch.testing.assert_close(averaged, learners.mean(own))
    if is_told and loss is not with_own_backward:
        assert len(buckets) == STEPS, "only the last micro-batch communicates"
    algorithm.close()
print("equal")
