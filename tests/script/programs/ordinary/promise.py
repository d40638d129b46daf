"""The library notices averages that do not last and weights that drift apart, and is silent otherwise."""

from __future__ import annotations

import copy
import threading
from functools import partial
from unittest.mock import patch

import pytest
import torch
from ordinary.common import RATE, learners, train, warnings, wrap
from torch import nn

import horovod_dpsgd as dpsgd
from horovod_dpsgd.script.step.uneven_inputs import UnevenInputs
from tests.support import problems


class Descent(torch.optim.Optimizer):
    """Gradient descent. is_lazy: on a copy of its own, which it writes over the weights."""

    def __init__(self, parameters, is_lazy: bool) -> None:
        super().__init__(parameters, {"lr": RATE})
        self.is_lazy = is_lazy

    def step(self, closure=None) -> None:
        if closure:
            closure()
        for p in self.param_groups[0]["params"]:
            start = self.state[p].setdefault("own", p.data.clone()) if self.is_lazy else p.data
            p.data.copy_(start.sub_(RATE * p.grad))


def pull_apart(model: nn.Module) -> None:
    """Each learner has an optimum of its own, so that at the end every update takes the average back."""
    model.zero_grad()
    (model(torch.eye(4)) - learners.rank).square().sum().backward()


def check_an_optimizer_that_erases_averages_is_refused() -> None:
    for options, has_closure in (({}, False), ({"mix_after_update": True}, False), ({}, True)):
        for is_lazy in (False, True):
            model = nn.Linear(4, 2, bias=False)
            with warnings() as lines, patch.object(UnevenInputs, "refuse") as refuse:
                optimizer = dpsgd.DecentralizedOptimizer(Descent(model.parameters(), is_lazy), model, "ring", **options)
                for _ in range(64 if has_closure else 48):  # the weights then oscillate, which hides it for a while
                    if not has_closure:
                        pull_apart(model)
                    optimizer.step(partial(pull_apart, model) if has_closure else None)
            assert not lines or (is_lazy and has_closure), lines  # a real refusal would come before that warning
            if learners.rank == 0 or not is_lazy:
                is_refused = "Descent erases every average of weight" in str(refuse.call_args)
                assert is_refused == is_lazy, (options, has_closure, is_lazy)
            optimizer.close()


def check_an_optimizer_that_cannot_be_copied_is_watched_but_not_refused() -> None:
    model = nn.Linear(4, 2, bias=False)
    inner = Descent(model.parameters(), is_lazy=True)
    inner.lock = threading.Lock()
    optimizer = dpsgd.DecentralizedOptimizer(inner, model, "ring")
    with warnings() as lines:
        for _ in range(48):
            pull_apart(model)
            optimizer.step()
    assert ["weight is undone by the optimizer" in line for line in lines] == [True] * (learners.rank == 0), lines
    optimizer.close()


def check_a_closure_gets_its_gradient_at_the_averaged_weights() -> None:
    """With a step this large, a gradient at the weights from before the average would look like erasing it."""

    def closure(model: nn.Module, seen: list[torch.Tensor]) -> None:
        seen.append(model.weight.detach().clone())
        model.zero_grad()
        (4 * (model(torch.eye(4)) - learners.rank).square().sum()).backward()

    model, seen = nn.Linear(4, 2, bias=False), []
    with patch.object(UnevenInputs, "refuse") as refuse:
        optimizer = dpsgd.DecentralizedOptimizer(Descent(model.parameters(), is_lazy=False), model, "ring")
        for _ in range(48):
            before = model.weight.detach().clone()
            optimizer.step(partial(closure, model, seen))
            torch.testing.assert_close(seen.pop(), before)
    refuse.assert_not_called()
    optimizer.close()


class Pulling(torch.optim.Optimizer):
    """Gradient descent on a copy of its own. Every so many steps the weights move a part of the way to that copy.

    looks_ahead: the copy is then set to the weights, as in Lookahead, so that a part of each average lasts.
    """

    def __init__(self, parameters, every: int, part: float, looks_ahead: bool) -> None:
        super().__init__(parameters, {"lr": RATE})
        self.every, self.part, self.looks_ahead, self.steps = every, part, looks_ahead, 0

    def step(self, closure=None) -> None:
        self.steps += 1
        for p in self.param_groups[0]["params"]:
            own = self.state[p].setdefault("own", p.data.clone())
            (p.data if self.looks_ahead else own).sub_(RATE * p.grad)
            if self.steps % self.every == 0:
                p.data.lerp_(own, self.part)
                if self.looks_ahead:
                    own.copy_(p.data)


def check_an_optimizer_that_pulls_to_its_state_is_refused() -> None:
    for settings in ((1, 0.1, False), (5, 0.5, True)):
        model = nn.Linear(4, 2, bias=False)
        with patch.object(UnevenInputs, "refuse") as refuse:
            optimizer = dpsgd.DecentralizedOptimizer(Pulling(model.parameters(), *settings), model, "ring")
            for _ in range(64):
                pull_apart(model)
                optimizer.step()
        is_refused = "Pulling erases every average of weight" in str(refuse.call_args)
        assert any(learners.gather(is_refused)) != settings[-1], settings
        optimizer.close()


def check_a_refusal_reaches_all_learners() -> None:
    joining = UnevenInputs(learners, list)
    with pytest.raises(ValueError, match="the reason"):
        joining.refuse("the reason") if learners.rank == 1 else learners.wait_for(joining.answer_peers, str)
    joining.close()


def check_a_script_that_undoes_averages_is_named_once() -> None:
    model = nn.Linear(4, 2)
    optimizer = wrap(model, topology="ring")
    own = model.weight.detach().clone()
    with warnings() as lines:
        for _ in range(64):
            pull_apart(model)
            optimizer.step()
            model.weight.data.copy_(own.sub_(model.weight.grad, alpha=RATE))
    assert learners.rank > 0 or ["every average of weight is undone" in line for line in lines] == [True]
    optimizer.close()


def check_frozen_weights_that_drift_are_named_but_no_moving_average() -> None:
    """Large steps and weak mixing keep the learners far apart, which is no fault."""
    for merges in (False, True):
        model = nn.ModuleDict({"net": nn.Linear(6, 3).double(), "base": nn.Linear(5, 4).requires_grad_(False)})
        model["teacher"] = copy.deepcopy(model["net"]).requires_grad_(False)
        inner = torch.optim.Adam(model["net"].parameters(), lr=0.5)
        optimizer = dpsgd.DecentralizedOptimizer(inner, model, local_steps=8, mixing_strength=0.1)
        with warnings() as lines:
            for step in range(256):
                train(model["net"], optimizer, step)
                model["teacher"].weight.data.lerp_(model["net"].weight.data, 0.01)
                model["base"].weight.data.add_(merges * learners.rank * 1e-5 * step)
                if step % 32 == 0:
                    learners.barrier()
        named = ["drift apart in base.weight:" in line for line in lines if "rescale_updates" not in line]
        assert named == [True] * (merges and learners.rank == 0), lines
        optimizer.close()


def check_averaged_names_what_it_leaves_different() -> None:
    model = problems.model()
    model.last = nn.utils.parametrizations.spectral_norm(nn.Linear(5, 3).double())
    for name in ("codebook", "constant", "cache"):
        model.register_buffer(name, torch.zeros(7), persistent=name != "cache")
    optimizer = wrap(model)
    for step in range(3):
        train(model, optimizer, step)
    model.codebook += learners.rank
    model.cache += learners.rank
    for others, count in (([model.codebook], 0), ([], 1), ([], 0)):
        with warnings() as lines, optimizer.averaged(*others):
            assert ["average codebook, which" in line for line in lines] == [True] * count * (learners.rank == 0)
    optimizer.close()
