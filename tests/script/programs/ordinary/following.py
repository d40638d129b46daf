"""The wrapper follows what a script does to the model and the optimizer after wrapping them."""

from __future__ import annotations

import copy
import math

import pytest
import torch
from ordinary.common import RATE, expect_from_averaging, learners, mixed, train, warnings, wrap
from torch import nn

import horovod_dpsgd as dpsgd
from horovod_dpsgd.algorithms.base import Outer
from horovod_dpsgd.algorithms.outer import OuterUpdate
from horovod_dpsgd.parameters import FlatParameters
from tests.support import problems


def check_parameters_may_be_cast_resized_and_swapped() -> None:
    model = nn.Sequential(nn.Linear(6, 3)).bfloat16()
    optimizer = wrap(model)
    optimizer.step()
    model.double()
    for step in range(3):
        train(model, optimizer, step)
    expect_from_averaging(model, [optimizer], mixed(optimizer, problems.flat(model)))
    model.zero_grad()
    for p in model.parameters():
        p.data = torch.cat([p.data, torch.full_like(p[:2], learners.rank)])
    train(model, optimizer, 3)
    assert model[0].bias[-1].abs() < RATE, "new rows are rank 0's"
    expect_from_averaging(model, [optimizer], mixed(optimizer, problems.flat(model)))
    torch.utils.swap_tensors(model[0].bias, nn.Parameter(torch.full((5,), 0.1 * learners.rank).double()))
    train(model, optimizer, 4)
    expect_from_averaging(model, [optimizer], mixed(optimizer, problems.flat(model)))
    optimizer.close()
    torch.utils.swap_tensors(model[0].bias, nn.Parameter(torch.zeros(5)))


def check_shared_memory_is_mixed_once() -> None:
    for is_tied_later in (False, True):
        model = nn.Sequential(nn.Linear(6, 3), nn.Linear(3, 6)).double()
        optimizer = wrap(model) if is_tied_later else None
        model[1].weight.data = model[0].weight.data.t()
        optimizer = optimizer or wrap(model)
        with warnings() as lines:
            for step in range(2):
                train(model, optimizer, step)
        assert not lines
        expect_from_averaging(model, [optimizer], mixed(optimizer, problems.flat(model)))
        optimizer.close()
    memory = torch.zeros(6)
    with pytest.raises(ValueError, match="parameters 0 and 1 share a part of their memory"):
        wrap(nn.ParameterList([nn.Parameter(memory[:4]), nn.Parameter(memory[2:])]))


def check_weights_that_are_loaded_during_a_round_are_kept() -> None:
    for options in ({"outer_lr": 0.7}, {"mixing_delay": 2}):
        for moment in range(4, 8):
            model = problems.model()
            optimizer, good = wrap(model, local_steps=4, **options), copy.deepcopy(model.state_dict())
            for step in range(moment):
                train(model, optimizer, step)
            model.load_state_dict(good)
            optimizer.param_groups[0]["lr"] = 0.0
            for step in range(9):
                train(model, optimizer, step)
            torch.testing.assert_close(problems.flat(model), problems.flat(problems.model()), rtol=0, atol=1e-12)
            optimizer.close()


def check_the_outer_optimizer_keeps_an_infinite_weight() -> None:
    model = nn.Linear(6, 3)
    model.bias.data[0] = -math.inf
    outer = OuterUpdate(Outer(0.7), FlatParameters(model))
    outer.step()
    assert model.bias[0] == -math.inf and model.bias[1:].isfinite().all()


def check_a_state_leaves_a_frozen_base_out_and_loads_without_compile() -> None:
    def make() -> nn.Module:
        problems.seed(1)
        frozen = nn.Sequential(nn.Linear(6, 500), nn.Linear(500, 4)).requires_grad_(False)
        return nn.Sequential(frozen, nn.Linear(4, 3)).double()

    model = make()
    optimizer = wrap(torch.compile(model, backend="eager"))
    train(model, optimizer, 0)
    model[0][1].bias.data += learners.rank + 1
    saved = optimizer.state_dict()
    assert [name[10:] for name in saved["decentralized"]["model"]] == ["0.1.bias", "1.weight", "1.bias"]
    train(model, optimizer, 1)
    own = problems.flat(model)
    optimizer.close()
    for has_other_base in (False, True):
        again = make()
        again[0][0].bias.data += has_other_base
        optimizer = wrap(again)
        optimizer.load_state_dict(saved)
        with warnings() as lines:
            train(again, optimizer, 1)
        assert ["frozen weights differ" in line for line in lines] == [True] * has_other_base
        assert torch.equal(problems.flat(again), own) != has_other_base
        assert "0.1.bias" in optimizer.state_dict()["decentralized"]["model"]
        optimizer.close()


def check_arguments_and_attributes_reach_the_optimizer() -> None:
    class Scaled(torch.optim.SGD):
        def zero_grad(self) -> None:
            super().zero_grad()

        def step(self, closure=None, factor=1.0) -> None:
            self.seen = factor * self.strength

    model = problems.model()
    optimizer = dpsgd.DecentralizedOptimizer(Scaled(model.parameters()), model)
    optimizer.zero_grad()
    for number, closure in enumerate((None, lambda: None), 1):
        optimizer.strength = number
        optimizer.step(closure, factor=3)
        assert optimizer.optimizer.seen == 3 * number
    del optimizer.strength
    assert not hasattr(optimizer.optimizer, "strength")
    optimizer.close()


def check_the_step_may_be_compiled() -> None:
    model = problems.model()
    optimizer = wrap(model)
    train(model, optimizer, 0)
    expected = mixed(optimizer, problems.flat(model))
    optimizer.zero_grad()
    torch.compile(lambda: optimizer.step(), backend="eager")()
    torch.testing.assert_close(problems.flat(model), expected)
    optimizer.close()
