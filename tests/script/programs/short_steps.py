"""Checks that a sharded model, or one on a GPU, takes the short steps along sharp directions that a plain one takes."""

import torch
from torch import nn

from horovod_dpsgd.algorithms.rescaling.sharp_directions import SharpDirections, Update
from horovod_dpsgd.pytorch.dtensor import sharded_like, whole

SHAPES = (33, 41), (33, 41), (35, 9, 2, 2), (41, 33)  # two ranks cannot divide them evenly


class Conv1D(nn.ParameterList):
    """Has the name of GPT-2's linear layer, which stores [inputs, outputs]."""


def trained(place, has_rule=True, **options):
    """`place(index, tensor)` shards a parameter, or moves it. Halfway, another object takes over the state."""
    numbers = torch.Generator().manual_seed(0)
    parameters = [nn.Parameter(place(i, torch.zeros(shape).double())) for i, shape in enumerate(SHAPES)]
    model = nn.ModuleList([nn.ParameterList(parameters[:-1]), Conv1D(parameters[-1:])])
    optimizer = torch.optim.AdamW(parameters, **options)
    rule = SharpDirections(optimizer, model)
    for step in range(12):
        if step == 6:
            state = rule.state_dict()
            state["matrices"] = [[i, *(t.cpu() for t in tensors)] for i, *tensors in state["matrices"]]
            rule = SharpDirections(optimizer, model)
            rule.load_state_dict(state)
        for p in parameters:
            p.grad = sharded_like(p, torch.randn(p.shape, generator=numbers, dtype=p.dtype)).to(p.device)
        rule.before_update()
        optimizer.step()
        rule.after_update([Update(2 if has_rule else 1, optimizer.param_groups[0]["lr"], 0.01)] * len(SHAPES))
    return [whole(p.detach(), keep=True).cpu() for p in parameters]


def check(place, **options) -> None:
    expected = trained(lambda _, tensor: tensor)
    torch.testing.assert_close(trained(place, **options), expected, rtol=0, atol=1e-8)
    for short, full in zip(expected, trained(lambda _, tensor: tensor, has_rule=False), strict=True):
        assert (short - full).abs().max() > 1e-4
