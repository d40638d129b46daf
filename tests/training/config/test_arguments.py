"""The options of the training scripts."""

from __future__ import annotations

import re
import sys
from importlib import import_module

import pytest
from conftest import HUNG, REPOSITORY, error_line, run

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.training.config.arguments import parser
from horovod_dpsgd.training.config.command_recipe import recipe_of
from horovod_dpsgd.training.config.recipe import Recipe


def test_every_command_line_option_is_a_key_of_the_recipe():
    arguments = vars(parser("", "mnist").parse_args([]))
    assert [arguments.pop(name) for name in ("recipe", "resume", "resume_average", "set")] == [None, None, False, []]
    assert set(arguments.values()) == {None}  # by default nothing is overridden
    assert set(arguments) - {"output", "resume_step", "lr_scale"} <= set(Recipe.model_fields)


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


@pytest.mark.parametrize(
    ("words", "minutes"),
    [("", "auto"), ("--checkpoint-minutes 0", 0), ("--checkpoint-every 0 --set checkpoint_at_end=false", 0)],
)
def test_a_run_saves_by_the_clock_unless_it_wants_no_checkpoints(words, minutes):
    recipe = recipe_of(["--recipe=mnist", *words.split()], REPOSITORY / "benchmarks/cv/recipes")
    assert recipe.checkpoint_minutes == minutes


@pytest.mark.parametrize("area", ["cv", "asr", "nlp"])
def test_the_help_lists_recipes_tasks_and_models_and_explains_every_option(area):
    printed = run([sys.executable, f"benchmarks/{area}/train.py", "--help"], HUNG, 0).stdout
    recipes = [path.stem for path in REPOSITORY.glob(f"benchmarks/{area}/recipes/*.yaml")]
    models = {"cv": import_module("benchmarks.cv.models").NAMES, "asr": ["bilstm"], "nlp": ["transformer", "gpt2"]}
    tasks = import_module(f"benchmarks.{area}.tasks").TASKS
    assert {*recipes, *tasks, *models[area]} <= set(re.findall(r"[\w-]+", printed))
    assert all(action.help for action in parser("", "")._actions)


@pytest.mark.parametrize("command", ["train", "prepare"])
def test_a_command_with_several_programs_has_a_help(command):
    assert "    nlp " in run([sys.executable, "-m", "horovod_dpsgd.console", command, "--help"], HUNG, 0).stdout


def nested_aliases(form):
    levels = (f"  l{k + 1}: &l{k + 1} {form % ', '.join([f'*l{k}'] * 9)}\n" for k in range(30))
    return "data_options:\n  l0: &l0 {a: 1}\n" + "".join(levels)


@pytest.mark.parametrize(
    "text",
    [nested_aliases("[%s]"), nested_aliases("{<<: [%s]}"), "data_options: &self [*self]", "# a comment\n" * 90_000],
    ids=["lists", "merges", "cycle", "long"],
)
def test_a_recipe_of_more_than_a_megabyte_is_refused_before_pytorch_is_loaded(tmp_path, text):
    (tmp_path / "large.yaml").write_text(text)
    command = [sys.executable, "-X", "importtime", "benchmarks/cv/train.py", f"--recipe={tmp_path}/large.yaml"]
    printed = run(command, HUNG, 2).stderr
    assert "too large for a recipe" in printed and " torch\n" not in printed
