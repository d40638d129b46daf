"""A small model with data, the learners of a test job, and a reference for eq. 2 in a single process."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping
from dataclasses import replace

import numpy as np
import torch
from torch import nn

from horovod_dpsgd.job import connecting
from horovod_dpsgd.job.groups.mpi import MPIGroup
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.topology import Topology

OPTIMIZERS = {
    "sgd": lambda weights: torch.optim.SGD(weights, lr=0.1),
    "momentum": lambda weights: torch.optim.SGD(weights, lr=0.05, momentum=0.9, weight_decay=1e-3),
    "adam": lambda weights: torch.optim.Adam(weights, lr=0.01),
}


DEVICE = "cpu"  # where models and batches are; --device changes it


class Net(nn.Module):
    """A net with BatchNorm (buffers) and with a tied, a transposed and a frozen parameter."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.norm, self.last = nn.Linear(6, 5), nn.BatchNorm1d(5), nn.Linear(5, 3)
        self.square = nn.Parameter(torch.randn(4, 5).t())
        self.tied = self.last.weight
        self.frozen = nn.Parameter(torch.randn(5), requires_grad=False)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        hidden = torch.tanh(self.norm(self.first(inputs))) + self.frozen
        hidden = hidden @ self.square @ self.square.t()
        return self.last(hidden) + 0.1 * self.tied.sum(1)


Nodes = list[int] | None  # the node of every learner; None: the real nodes


def start(node_of: Nodes = None, stall_timeout: float = 60.0) -> Learners:
    """The learners of this job. With `node_of` they act as if on those nodes, and exchange messages between them."""
    job = connecting.connect()
    if node_of is None:
        return replace(job, stall_timeout=stall_timeout)
    if job.group.uses_mpi:
        return connecting.describe(MPIGroup(job.world, job.world.Split(node_of[job.rank], job.rank)), stall_timeout)
    group = job.group.duplicate()
    group.node = node_of[job.rank]
    return connecting.describe(group, stall_timeout)


def on_each(placements: list[Nodes], check: Callable[[Learners], None]) -> None:
    """Runs the check with each placement in one job, because starting the learners takes most of the time."""
    for node_of in placements:
        job = start(node_of)
        if job.rank == 0:
            print("on nodes", job.node_of, flush=True)
        check(job)
        job.barrier()


def parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser()
    parser.add_argument("--nodes", nargs="+", type=_nodes, default=[None], help="every learner's, as 0011; or several")
    parser.add_argument("--device", type=_use_device)
    return parser


def _nodes(word: str) -> list[int]:
    return [int(node) for node in word]


def _use_device(name: str) -> str:
    global DEVICE
    DEVICE = name
    return name


def seed(number: int) -> None:
    torch.default_generator.manual_seed(number)  # torch.manual_seed also formats a stack trace for each kind of GPU


def model() -> nn.Module:
    seed(7)
    return Net().double().to(DEVICE)


def batch(step: int, rank: int) -> tuple[torch.Tensor, torch.Tensor]:
    numbers = torch.Generator().manual_seed(1000 * step + rank)
    inputs, classes = (
        torch.randn(4, 6, generator=numbers, dtype=torch.float64),
        torch.randint(0, 3, (4,), generator=numbers),
    )
    return inputs.to(DEVICE), classes.to(DEVICE)


def loss(net: nn.Module, examples: tuple[torch.Tensor, torch.Tensor]) -> torch.Tensor:
    return nn.functional.cross_entropy(net(examples[0]), examples[1])


def flat(net: nn.Module) -> torch.Tensor:
    return torch.cat([p.detach().reshape(-1) for p in net.parameters() if p.requires_grad])


MOMENTS = ("momentum_buffer", "exp_avg", "exp_avg_sq")


def reference_dpsgd(
    optimizer: str, topology: Topology, steps: int, clip_norm: float | None = None, mix_moments: bool = False
) -> list[nn.Module]:
    """Computes eq. 2 for all learners in one process; returns their models after `steps` steps.

    w_j(t+1) = sum_k T_t[j,k] w_k(t), then the optimizer's update from the gradient at w_j(t). With `mix_moments` the
    same matrix mixes the optimizer's moments before the update.
    """
    nets = [model() for _ in range(topology.size)]
    optimizers = [OPTIMIZERS[optimizer]([p for p in net.parameters() if p.requires_grad]) for net in nets]
    for step in range(steps):
        for rank, (net, opt) in enumerate(zip(nets, optimizers, strict=True)):
            opt.zero_grad()
            loss(net, batch(step, rank)).backward()
            if clip_norm is not None:
                nn.utils.clip_grad_norm_(net.parameters(), clip_norm)
        before = [[p.detach().clone() for p in net.parameters()] for net in nets]
        matrix = topology.matrix(step)
        if mix_moments:
            mix_states(nets, optimizers, matrix)
        for rank, (net, opt) in enumerate(zip(nets, optimizers, strict=True)):
            for index, p in enumerate(net.parameters()):
                p.data.copy_(sum(matrix[rank, k] * before[k][index] for k in range(topology.size)))
            opt.step()
    return nets


def mix_states(nets: list[nn.Module], optimizers: list[torch.optim.Optimizer], matrix: np.ndarray) -> None:
    """Replaces every moment m_j by sum_k T[j,k] m_k. Before the first step there are none: they are zero."""
    states = [[dict(opt.state[p]) for p in net.parameters()] for net, opt in zip(nets, optimizers, strict=True)]
    for rank, (net, opt) in enumerate(zip(nets, optimizers, strict=True)):
        for index, p in enumerate(net.parameters()):
            for name in MOMENTS:
                if states[rank][index].get(name) is not None:
                    mixed = sum(matrix[rank, k] * states[k][index][name] for k in range(len(nets)))
                    opt.state[p][name] = mixed


def state(net: nn.Module) -> torch.Tensor:
    """All floating-point numbers of the model's state, including BatchNorm's statistics."""
    values = [value.reshape(-1) for value in net.state_dict().values() if value.is_floating_point()]
    return torch.cat(values).cpu()


def divided(job: Learners, work: Mapping[str, Callable[[], torch.Tensor]]) -> dict[str, torch.Tensor]:
    """The results of all `work`, the same on every learner. Each learner does a part of it."""
    mine = list(work)[job.rank :: job.size]
    everyone = job.gather({name: work[name]().cpu().numpy() for name in mine})
    return {name: torch.from_numpy(result) for part in everyone for name, result in part.items()}


def assert_same(net: nn.Module, expected: torch.Tensor) -> None:
    """Asserts that the model has this state."""
    torch.testing.assert_close(state(net), expected, rtol=0, atol=1e-6)
