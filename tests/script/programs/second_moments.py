"""Checks that `rescale_updates` gives a sharded model, or one on a GPU, the optimizer state of a plain one."""

import torch
from torch import nn

from horovod_dpsgd.algorithms.rescaling import Rescaler, profiles
from horovod_dpsgd.pytorch.dtensor import sharded_like, whole


def moments_and_message(model, **options):
    """Train through a surge, while a partner's profiles arrive."""
    parameters, numbers = [p for p in model.parameters() if p.requires_grad], torch.Generator().manual_seed(0)
    optimizer = torch.optim.AdamW(parameters, betas=(0.9, 0.7), **options)
    rescaler = Rescaler(optimizer, model, lambda: 4, step=lambda: step, exchanged_bytes=100, slow_momentum=True)
    for step in range(200, 237):
        for p in parameters:
            gradient = torch.randn(p.shape, generator=numbers, dtype=p.dtype) ** 3 * (30 if step == 227 else 1)
            p.grad = sharded_like(p, gradient).to(p.device)
        with rescaler.applied():
            optimizer.step()
        codes = torch.randint(130, 165, (len(rescaler.profiles.outgoing.codes),), generator=numbers)
        rescaler.profiles.receive(profiles.Message(0, bytes(codes.tolist())))
    keys = "exp_avg_sq", "slow_momentum"
    state = {key: [whole(optimizer.state[p][key], keep=True).cpu() for p in parameters] for key in keys}
    return state, rescaler.profiles.outgoing


def check(model: nn.Module, **options) -> None:
    plain = nn.ParameterList(torch.zeros(p.shape, dtype=p.dtype) for p in model.parameters() if p.requires_grad)
    (moments, message), (expected, expected_message) = moments_and_message(model, **options), moments_and_message(plain)
    torch.testing.assert_close(moments["exp_avg_sq"], expected["exp_avg_sq"], rtol=1e-3, atol=0)
    torch.testing.assert_close(moments["slow_momentum"], expected["slow_momentum"], rtol=0.1, atol=0.01)
    assert max(abs(a - b) for a, b in zip(message.codes, expected_message.codes, strict=True)) <= 1
