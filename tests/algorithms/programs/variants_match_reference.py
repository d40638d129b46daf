"""Variants of DPSGD in a user's script that is interrupted once equal a single-process reference.

The variants are local steps, partial mixing, mixing after the update and an outer optimizer. AD-PSGD is checked by the
mean of its weights.
"""

from functools import partial

import torch
from torch import nn

import horovod_dpsgd as dpsgd
from horovod_dpsgd import topology
from horovod_dpsgd.job import connecting
from horovod_dpsgd.job.learners import Learners
from tests.support import problems

STEPS, INTERRUPTED = 7, 3
VARIANTS = {
    "local steps": {"local_steps": 3},
    "in part": {"mixing_strength": 0.3},
    "in part, by a schedule": {"mixing_strength": lambda step: 1 / (1 + step), "local_steps": 2},
    "after the update": {"mix_after_update": True},
    "after the update, in part": {"mix_after_update": True, "local_steps": 2, "mixing_strength": 0.6},
    "delayed": {"local_steps": 3, "mixing_delay": 2, "mixing_strength": 0.7},
    "delayed, after the update": {"local_steps": 2, "mixing_delay": 1, "mix_after_update": True},
    "outer optimizer": {"local_steps": 2, "outer_lr": 0.7, "outer_momentum": 0.8},
}
WITH_EVERY_EXCHANGE = ("in part, by a schedule", "delayed", "outer optimizer")


def reference(graph: topology.Topology, variant: dict) -> torch.Tensor:
    """Computes the states of all learners' models after the steps directly from the equations."""
    every, strength = variant.get("local_steps", 1), variant.get("mixing_strength", 1.0)
    delay = variant.get("mixing_delay", 0)
    outer = variant.get("outer_lr")
    nets = [problems.model() for _ in range(graph.size)]
    weights = [[p for p in net.parameters() if p.requires_grad] for net in nets]
    optimizers = [problems.OPTIMIZERS["momentum"](own) for own in weights]
    starts = [[p.detach().clone() for p in own] for own in weights]
    speeds = [[torch.zeros_like(p) for p in own] for own in weights]
    for step in range(STEPS):
        for rank, (net, optimizer) in enumerate(zip(nets, optimizers, strict=True)):
            optimizer.zero_grad()
            problems.loss(net, problems.batch(step, rank)).backward()
        if variant.get("mix_after_update") or outer:
            for optimizer in optimizers:
                optimizer.step()
        if (step + 1 + delay) % every == 0:
            published = [[p.detach().clone() for p in own] for own in weights]
        if (step + 1) % every == 0:
            gamma = strength(step) if callable(strength) else strength
            matrix = torch.from_numpy(graph.matrix((step + 1) // every - 1))
            matrix = gamma * matrix + (1 - gamma) * torch.eye(graph.size)
            for position in range(len(weights[0])):
                stacked = torch.stack([own[position] for own in published])
                for own, change in zip(weights, torch.tensordot(matrix, stacked, 1) - stacked, strict=True):
                    own[position].data.add_(change)
            if outer:
                for own, start, speed in zip(weights, starts, speeds, strict=True):
                    for p, x, v in zip(own, start, speed, strict=True):
                        difference = x - p.data
                        v.mul_(variant["outer_momentum"]).add_(difference)
                        x.sub_(outer * (difference + variant["outer_momentum"] * v))
                        p.data.copy_(x)
        if not (variant.get("mix_after_update") or outer):
            for optimizer in optimizers:
                optimizer.step()
    return torch.stack([problems.state(net) for net in nets])


def train(job: Learners, net: nn.Module, steps: range, state: dict | None = None, **options) -> dict:
    """Trains for these steps, starting from `state` if given; returns the final state."""
    optimizer = problems.OPTIMIZERS["momentum"]([p for p in net.parameters() if p.requires_grad])
    optimizer = dpsgd.DecentralizedOptimizer(optimizer, net, **options)
    if state:
        optimizer.load_state_dict(state)
    for step in steps:
        optimizer.zero_grad()
        problems.loss(net, problems.batch(step, job.rank)).backward()
        optimizer.step()
    state = optimizer.state_dict()
    optimizer.close()
    net.load_state_dict(state["decentralized"]["model"])  # its own weights, instead of the mean
    return state


def check(job: Learners) -> None:
    connecting.connect = lambda: job  # with the placement of this check
    cases = {}
    for name, variant in VARIANTS.items():
        every = ["matching", "complete", "hierarchical"]
        for graph_name in every if name in WITH_EVERY_EXCHANGE else ("matching",):
            cases[f"{name}, {graph_name}"] = topology.create(graph_name, job.size, seed=3, node_of=job.node_of), variant
    references = problems.divided(job, {case: partial(reference, *how) for case, how in cases.items()})
    for case, (graph, variant) in cases.items():
        state = train(job, problems.model(), range(INTERRUPTED), topology=graph, **variant)
        net = problems.model()
        train(job, net, range(INTERRUPTED, STEPS), state, topology=graph, **variant)
        problems.assert_same(net, references[case][job.rank])
        if job.rank == 0:
            print(f"{case}: equal")
    if job.group.uses_mpi:
        check_asynchronous(job)


def check_asynchronous(job: Learners) -> None:
    """A constant gradient moves the mean equally in every step, whichever learners average, and whenever."""
    net = nn.Linear(200, 100, bias=False).double()
    optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(net.parameters(), lr=0.01), net, asynchronous=True)
    start = net.weight.detach().clone()
    change = torch.randn(start.shape, generator=torch.Generator().manual_seed(job.rank), dtype=start.dtype)
    for step in range(50):
        optimizer.zero_grad()
        net.weight.sum().backward()
        optimizer.step()
        if step == 20:
            with torch.no_grad():
                net.weight.add_(change)  # by the script
    with optimizer.averaged():
        torch.testing.assert_close(net.weight.detach(), start - 50 * 0.01 + job.mean(change), rtol=0, atol=1e-9)
    optimizer.join()
    optimizer.close()
    if job.rank == 0:
        print("asynchronous: equal")


problems.on_each(problems.parser().parse_args().nodes, check)
