"""Learning rates and optimizers of recipes."""

from __future__ import annotations

import math

import pytest
import torch
from support.sample_recipes import BASE, error_line, load

from horovod_dpsgd.job.seeds import seed_everything
from horovod_dpsgd.lamb import LAMB
from horovod_dpsgd.training.config.from_recipe import make_optimizer, make_schedule


def use(folder, changes):
    recipe = load(folder, BASE | changes)
    seed_everything(recipe.seed)
    make_optimizer(recipe, torch.nn.Linear(2, 2))
    make_schedule(recipe, 60_000)
    recipe.total_steps(60_000)


@pytest.mark.parametrize(
    "changes",
    [
        {"optimizer": "adam", "betas": [1.5, 0.9]},
        {"optimizer": "adamw", "betas": [0.9, -1.0]},
        {"seed": 2**64},
        {"epochs": 1e308},
        {"decay": "steps", "decay_epochs": [1e308]},
    ],
)
def test_values_that_nothing_can_use_are_refused(folder, changes):
    error_line(use, folder, changes)


def test_biases_are_exempt_from_weight_decay_where_asked_for(folder):
    model = torch.nn.Sequential(torch.nn.Linear(2, 3), torch.nn.BatchNorm1d(3))

    def decays(**keys):
        groups = make_optimizer(load(folder, BASE | {"weight_decay": 0.1} | keys), model).param_groups
        return [(group["weight_decay"], len(group["params"])) for group in groups]

    whole, parted = [(0.1, 4)], [(0.1, 1), (0.0, 3)]
    for optimizer in ("sgd", "adam", "adamw"):
        assert decays(optimizer=optimizer) == whole
        assert decays(optimizer=optimizer, exempt_vectors=True) == parted
    assert decays(optimizer="lamb") == parted
    assert decays(optimizer="lamb", exempt_vectors=False) == whole


def test_warmup_epochs_follow_the_batch_size(folder):
    recipe = load(folder, BASE | {"batch_size": 100, "warmup_epochs": 5})
    assert recipe.warmup_steps(6000) == 300
    assert make_schedule(recipe, 6000)(299) == pytest.approx(recipe.lr)
    assert make_schedule(recipe, 6000)(0) == pytest.approx(recipe.lr / 300)
    assert "exclude each other" in error_line(load, folder, BASE | {"warmup": 10, "warmup_epochs": 5})


def test_alexnet_s_recipe_gives_the_paper_s_rates(folder):
    keys = {
        "batch_size": 8192,
        "epochs": 100,
        "max_steps": None,
        "lr": 0.32,
        "warmup": 5 * 156,
        "warmup_from": 0.01,
    }
    recipe = load(folder, BASE | keys | {"decay": "steps", "decay_epochs": [30, 60, 90]})
    schedule, epoch = make_schedule(recipe, 1_281_167), recipe.steps_per_epoch(1_281_167)
    assert epoch == 156 and recipe.total_steps(1_281_167) == 15_600
    assert schedule(0) == pytest.approx(0.01 + 0.31 / (5 * epoch))
    rates = [schedule(number * epoch) for number in (5, 29, 30, 59, 60, 89, 90, 99)]
    assert rates == pytest.approx([0.32, 0.32, 0.032, 0.032, 0.0032, 0.0032, 0.00032, 0.00032])


def test_cosine_in_a_recipe_matches_torch(folder):
    recipe = load(folder, BASE | {"decay": "cosine", "warmup": 10, "max_steps": 60})
    optimizer = torch.optim.SGD([torch.zeros(1)], 0.5)
    torch_cosine = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=50)
    for step in range(10, 60):
        assert make_schedule(recipe, 6000)(step) == pytest.approx(optimizer.param_groups[0]["lr"], abs=1e-12)
        optimizer.step()
        torch_cosine.step()


def test_exponential_decay_in_a_recipe_is_one_factor_an_epoch(folder):
    keys = {"decay": "exponential", "decay_epochs": [10], "decay_gamma": math.sqrt(0.5)}
    schedule = make_schedule(load(folder, BASE | keys), 3000)
    assert [schedule(299), schedule(300), schedule(330), schedule(599)] == pytest.approx(
        [0.5, 0.5 / 2**0.5, 0.25, 0.5 / 32]
    )


@pytest.mark.parametrize(
    ("keys", "kind", "numbers"),
    [
        ({"momentum": 0.9, "nesterov": True}, torch.optim.SGD, {"momentum": 0.9, "nesterov": True}),
        ({"optimizer": "adam", "betas": [0.8, 0.9]}, torch.optim.Adam, {"betas": (0.8, 0.9)}),
        ({"optimizer": "adamw"}, torch.optim.AdamW, {"betas": (0.9, 0.999)}),
        ({"optimizer": "lamb"}, LAMB, {"betas": (0.9, 0.999)}),
    ],
)
def test_the_optimizer_is_torch_s_with_the_recipe_s_numbers(folder, keys, kind, numbers):
    optimizer = make_optimizer(load(folder, BASE | keys | {"weight_decay": 0.01}), torch.nn.Linear(2, 2))
    assert type(optimizer) is kind
    assert optimizer.defaults | numbers | {"lr": 0.5, "weight_decay": 0.01} == optimizer.defaults
