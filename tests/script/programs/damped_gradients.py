"""Checks that a sharded model, or one on a GPU, has its gradients damped as a plain one has."""

import torch
from torch import nn

from horovod_dpsgd.algorithms.rescaling.damping import Damping
from horovod_dpsgd.pytorch.dtensor import sharded_like, whole

SHAPES = (33, 41), (33, 41), (35, 9, 2, 2), (41, 33)  # two ranks cannot divide them evenly


class Conv1D(nn.ParameterList):
    """Has the name of GPT-2's linear layer, which stores [inputs, outputs]."""


def trained(place, learners=4, **options):
    """`place(index, tensor)` shards a parameter, or moves it. Halfway, another object takes over the state."""
    numbers = torch.Generator().manual_seed(0)
    parameters = [nn.Parameter(place(i, torch.zeros(shape).double())) for i, shape in enumerate(SHAPES)]
    model = nn.ModuleList([nn.ParameterList(parameters[:-1]), Conv1D(parameters[-1:])])
    optimizer = torch.optim.AdamW(parameters, **options)
    rule = Damping(optimizer, model)
    for step in range(12):
        if step == 6:
            state = [[i, directions.cpu()] for i, directions in rule.state_dict()]
            rule = Damping(optimizer, model)
            rule.load_state_dict(state)
        for p in parameters:
            p.grad = sharded_like(p, torch.randn(p.shape, generator=numbers, dtype=p.dtype)).to(p.device)
        rule.apply([True] * len(SHAPES), learners, step)
        optimizer.step()
    return [whole(p.detach(), keep=True).cpu() for p in parameters]


def check(place, **options) -> None:
    expected = trained(lambda _, tensor: tensor)
    torch.testing.assert_close(trained(place, **options), expected, rtol=0, atol=1e-8)
    for damped, full in zip(expected, trained(lambda _, tensor: tensor, learners=1), strict=True):
        assert (damped - full).abs().max() > 1e-4
