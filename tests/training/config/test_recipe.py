"""Recipes: errors of one line that name the mistake, and numbers of steps."""

from __future__ import annotations

import math

import pytest
import torch
import yaml
from conftest import REPOSITORY
from support.sample_recipes import BASE, error_line, load

from horovod_dpsgd.algorithms import ALGORITHMS, find
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.topology import TOPOLOGIES
from horovod_dpsgd.training.config import recipe as recipes
from horovod_dpsgd.training.config import recipe_file
from horovod_dpsgd.training.config.recipe import Recipe


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("learning_rate", 1.0),
        ("two\nlines", 1.0),
        (7, 1.0),
        ("lr", None),
        ("lr", 0),
        ("lr", -1.0),
        ("lr", math.nan),
        ("lr", math.inf),
        ("lr", "fast"),
        ("lr", [0.1]),
        ("task", [3]),
        ("model_options", [50, 50]),
        ("batch_size", 0),
        ("batch_size", 2.5),
        ("batch_size", "many"),
        ("epochs", 0),
        ("max_steps", -1),
        ("warmup", -1),
        ("warmup_from", -0.1),
        ("momentum", 1.0),
        ("weight_decay", -1e-4),
        ("betas", [0.9]),
        ("clip_norm", 0),
        ("noise_std", -1),
        ("decay", "linear"),
        ("decay_epochs", [30, "sixty"]),
        ("decay_gamma", 0),
        ("algo", "easgd"),
        ("algo", "two\nlines"),
        ("topology", "torus"),
        ("optimizer", "lion"),
        ("device", "tpu"),
        ("seed", -1),
        ("amp", "perhaps"),
        ("slow_learner", "3"),
        ("slow_learner", "3:fast"),
        ("slow_learner", "3:0.5"),
        ("jitter", -0.1),
        ("stall_timeout", -1),
        ("log_every", 0),
        ("eval_every", -1),
    ],
)
def test_a_wrong_key_or_value_is_named(folder, key, value):
    assert str(key).replace("\n", "\\n") in error_line(load, folder, BASE | {key: value})


@pytest.mark.parametrize("key", ["task", "model", "lr", "batch_size"])
def test_a_missing_key_is_named(folder, key):
    line = error_line(load, folder, {k: v for k, v in BASE.items() if k != key})
    assert key in line and (key == "lr" or line.startswith(str(folder / "some.yaml")))


def test_all_wrong_keys_are_named_at_once(folder):
    line = error_line(load, folder, BASE | {"lr": -1, "sede": 3, "batch_size": "x"})
    assert all(key in line for key in ("lr", "sede", "batch_size"))


@pytest.mark.parametrize(
    ("changes", "culprits"),
    [
        ({"max_steps": None}, ["epochs", "max_steps"]),
        ({"algo": "ssgd-star"}, ["noise_std", "ssgd-star"]),
        ({"algo": "dpsgd", "noise_std": 0.1}, ["noise_std", "ssgd-star"]),
        ({"decay": "steps"}, ["decay_epochs", "steps"]),
        ({"decay": "exponential"}, ["decay_epochs", "exponential"]),
        ({"nesterov": True}, ["nesterov", "momentum"]),
        ({"optimizer": "adam", "momentum": 0.9}, ["adam", "momentum"]),
        ({"optimizer": "adam", "mix_moments": True, "algo": "adpsgd"}, ["mix_moments", "dpsgd"]),
        ({"optimizer": "adam", "mix_moments": True, "compression": "bfloat16"}, ["mix_moments", "compression"]),
        ({"mix_moments": True}, ["mix_moments", "momentum"]),
        ({"algo": "ssgd", "local_steps": 2}, ["local_steps", "dpsgd and adpsgd"]),
        ({"algo": "adpsgd", "mixing_strength": 0.5}, ["mixing_strength", "dpsgd"]),
        ({"algo": "ssgd", "mixing_strength_end": 0.5}, ["mixing_strength", "dpsgd"]),
        ({"algo": "adpsgd", "mix_after_update": True}, ["mix_after_update", "dpsgd"]),
        ({"outer_lr": 0.7}, ["outer_lr", "mix_after_update"]),
        ({"device": "cuda"}, ["cuda"]),
    ],
)
def test_an_impossible_combination_names_its_parts(folder, changes, culprits, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    line = error_line(load, folder, BASE | changes)
    assert all(culprit in line for culprit in culprits)


@pytest.mark.parametrize("name", ALGORITHMS)
def test_the_table_says_of_an_algorithm_what_its_class_says(name):
    if name.startswith("ssgd"):
        pytest.importorskip("horovod")
    kind = find(name)
    assert kind.name == name
    assert kind.asynchronous == ALGORITHMS[name].asynchronous
    assert ALGORITHMS[name].takes <= Recipe.model_fields.keys()


@pytest.mark.parametrize(("key", "names"), [("algo", ALGORITHMS), ("topology", TOPOLOGIES)])
def test_an_unknown_name_is_answered_with_all_names(folder, key, names):
    line = error_line(load, folder, BASE | {key: "nonesuch"})
    assert "nonesuch" in line and all(name in line for name in names)


@pytest.mark.parametrize("length", [{"max_steps": 50}, {"max_steps": None, "epochs": 3}])
def test_a_batch_larger_than_the_training_set_is_refused(folder, length):
    recipe = load(folder, BASE | length)
    assert "batch_size 100" in error_line(recipe.steps_per_epoch, 99)
    assert "batch_size 100" in error_line(recipe.total_steps, 99)


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5, 7, 16])
def test_a_batch_that_learners_cannot_share_is_refused(folder, size):
    recipe = load(folder, BASE)
    if 100 % size == 0:
        recipe.check_learners(size)
    else:
        line = error_line(recipe.check_learners, size)
        assert "batch_size 100" in line and str(size) in line


@pytest.mark.parametrize(
    ("size", "accumulate", "sizes"), [(3, 1, "99 or 102"), (3, 2, "96 or 102"), (101, 1, "101"), (7, 1, "98 or 105")]
)
def test_batches_that_learners_can_share_are_named(folder, size, accumulate, sizes):
    recipe = load(folder, BASE | {"accumulate": accumulate})
    assert error_line(recipe.check_learners, size).endswith(f"use --batch-size {sizes}")


def test_a_resumed_run_keeps_its_batch_but_may_accumulate(folder):
    recipe = load(folder, BASE)
    assert error_line(recipe.check_learners, 7, resumed=True).endswith("so start 5")
    recipes.check_resumable(recipe, load(folder, BASE | {"accumulate": 2}))


def test_parts_that_a_learner_s_batch_cannot_be_cut_into_are_refused(folder):
    recipe = load(folder, BASE | {"accumulate": 5})
    recipe.check_learners(4)
    line = error_line(recipe.check_learners, 2 * 5 * 5)
    assert "accumulate 5 does not divide the 2 samples of a rank" in line
    assert [recipe.samples_at_once(learners) for learners in (1, 4, 1000)] == [20, 5, 1]


def test_a_slow_learner_that_is_not_there_is_refused(folder):
    recipe = load(folder, BASE | {"slow_learner": "3:2.5"})
    assert recipe.slow_rank_and_factor == (3, 2.5)
    recipe.check_learners(4)
    assert "slow_learner 3:2.5" in error_line(recipe.check_learners, 2)


def test_a_sample_too_small_for_an_interval_is_refused(folder):
    recipe = load(folder, BASE | {"diagnostics_samples": 20})
    recipe.check_learners(5)
    assert "diagnostics_samples 20 is too small" in error_line(recipe.check_learners, 20)


def test_the_mnist_recipe_is_the_paper_s_section_2_2():
    recipe = recipe_file.load("mnist", REPOSITORY / "benchmarks/cv/recipes", {})
    assert (recipe.lr, recipe.momentum, recipe.batch_size, recipe.topology) == (1.0, 0.0, 2000, "complete")
    assert recipe.total_steps(60_000) == 1500 and 1500 / recipe.steps_per_epoch(60_000) == 50
    recipe.check_learners(5)


def test_a_saved_recipe_is_complete(folder):
    assert set(yaml.safe_load(load(folder, BASE).text())) == set(Recipe.model_fields)


@pytest.mark.parametrize("value", [math.inf, {1: 2}])
def test_model_options_that_would_not_come_back_are_refused(folder, value):
    assert "model_options" in error_line(load, folder, BASE | {"model_options": {"value": value}})


def test_where_a_warmup_starts_is_no_matter_without_one(folder):
    assert load(folder, BASE | {"warmup_epochs": 5, "warmup_from": 0.1}, lr=0.05, warmup=0).lr == 0.05
    assert "above lr" in error_line(load, folder, BASE | {"warmup_epochs": 5, "warmup_from": 0.1, "lr": 0.05})


@pytest.mark.parametrize(
    ("keys", "steps"),
    [
        ({"max_steps": 7}, 7),
        ({"max_steps": None, "epochs": 3}, 27),
        ({"max_steps": None, "epochs": 0.5}, 4),  # 4.5 rounds to even
        ({"max_steps": None, "epochs": 0.01}, 1),
        ({"max_steps": 7, "epochs": 3}, 7),
        ({"max_steps": 700, "epochs": 3}, 27),
    ],
)
def test_total_steps_are_whole_batches_and_the_smaller_limit(folder, keys, steps):
    recipe = load(folder, BASE | keys)
    assert recipe.steps_per_epoch(999) == 9  # the last 99 samples do not fill a batch
    assert recipe.total_steps(999) == steps


def test_a_run_is_resumed_for_longer_unless_its_rates_would_have_been_others(folder):
    begun = load(folder, BASE)
    recipes.check_resumable(begun, begun.model_copy(update={"max_steps": 60, "eval_every": 5}))
    assert "lr 0.5, now 0.6" in error_line(recipes.check_resumable, begun, begun.model_copy(update={"lr": 0.6}))
    cosine = load(folder, BASE | {"decay": "cosine"})
    recipes.check_resumable(cosine, cosine)
    longer = cosine.model_copy(update={"max_steps": 60})
    assert "max_steps 50, now 60" in error_line(recipes.check_resumable, cosine, longer)


@pytest.mark.parametrize("keys", [{"algo": "dpsgd"}, {"algo": "adpsgd"}, {"algo": "ssgd", "power_sgd_rank": 1}])
def test_only_whole_gradients_are_rounded_to_fp16(keys):
    with pytest.raises(ValueError, match="compression fp16 is for algo ssgd"):
        Recipe(**BASE, compression="fp16", **keys)


def test_power_sgd_needs_torchrun():
    recipe = Recipe(**BASE, algo="ssgd", power_sgd_rank=1)
    recipe.check_launcher(uses_mpi=False)
    with pytest.raises(RecipeError, match="torchrun"):
        recipe.check_launcher(uses_mpi=True)
