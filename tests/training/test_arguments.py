"""The options of the training scripts."""

from __future__ import annotations

import pytest
from conftest import REPOSITORY, error_line

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.training.arguments import parser
from horovod_dpsgd.training.cli import recipe_of
from horovod_dpsgd.training.recipe import Recipe


def test_every_command_line_option_is_a_key_of_the_recipe():
    arguments = vars(parser("", "mnist").parse_args([]))
    assert [arguments.pop(name) for name in ("recipe", "resume", "resume_average", "set")] == [None, None, False, []]
    assert set(arguments.values()) == {None}  # by default nothing is overridden
    assert set(arguments) - {"output", "lr_scale"} <= set(Recipe.model_fields)


@pytest.mark.parametrize(
    ("arguments", "culprit"),
    [
        (["--algo", "easgd"], "--algo"),
        (["--lr", "fast"], "--lr"),
        (["--lrate", "1"], "--lrate"),
        (["more"], "more"),
    ],
)
def test_a_wrong_command_line_is_one_line_that_names_it(arguments, culprit):
    assert culprit in error_line(UserError, parser("", "mnist").parse_args, arguments)


@pytest.mark.parametrize(
    "words",
    [
        "--set batch_size=64 --batch-size 32",
        "--batch-size 64 --set batch_size=32",
        "--batch-size 16 --set batch_size=64 --batch-size 32 --set seed=1",
    ],
)
def test_the_last_value_wins(words):
    assert recipe_of(["--recipe=mnist", *words.split()], REPOSITORY / "benchmarks/cv/recipes").batch_size == 32
