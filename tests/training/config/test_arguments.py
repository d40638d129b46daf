"""The options of the training scripts."""

from __future__ import annotations

import re
import sys
from importlib import import_module

import pytest
import yaml
from conftest import HUNG, REPOSITORY, error_line, run

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.training.config import command_recipe, job_recipe
from horovod_dpsgd.training.config.arguments import parser
from horovod_dpsgd.training.config.command_recipe import read_recipe, recipe_of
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
    ("number", "data_version", "words", "expected"),
    [
        (20, 2, "--init-from {run}", (2, 3)),
        (20, 2, "--recipe mnist", (2, 3)),
        (20, 1, "--init-from {run}", (1, 3)),  # the weights need its tokens
        (20, 2, "--init-from {run} --set chat_version=1", (2, 1)),
        (20, 2, "--init-from {run} --recipe {run}/config.yaml", (2, 1)),
        (20, 2, "--init-from {run} --output {run} --resume auto", (2, 1)),
        (20, 2, "--recipe mnist --init-from {run} --output {run} --resume auto", (2, 1)),
        (20, 2, "", (2, 1)),  # a program's default recipe may name an `init_from` too
        (20, 2, "--recipe mnist --output {run}", (2, 1)),  # an elastic job continues its own folder
        (20, 2, "--init-from {run} --output {run}", (2, 1)),
        (21, 2, "--output {run} --resume auto", (2, 1)),
        (21, 3, "--output {run} --resume auto", (2, 2)),
        (22, 2, "--output {run} --resume auto", (2, 2)),
    ],
)
def test_a_stored_recipe_keeps_its_masks_unless_a_new_run_inherits_it(
    tmp_path, monkeypatch, number, data_version, words, expected
):
    monkeypatch.setattr(command_recipe, "is_elastic", lambda: "--resume" not in words)
    recipes = REPOSITORY / "benchmarks/cv/recipes"
    stored = yaml.safe_load(recipe_of(["--recipe=mnist", f"--init-from={tmp_path}"], recipes).text())
    del stored["chat_version"]
    config = tmp_path / "config.yaml"
    config.write_text(yaml.safe_dump(stored | {"format": number, "data_version": data_version}))
    arguments = parser("", "").parse_args(words.format(run=tmp_path).split())
    recipe = read_recipe(arguments, recipes, default=str(config))
    assert (recipe.data_version, recipe.chat_version) == expected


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


def test_an_elastic_job_without_output_finds_the_folder_that_version_0_11_gave_it():
    words = ["--recipe=mnist-default", "--device=cpu", "--data-dir=/data"]
    recipe = recipe_of(words, REPOSITORY / "benchmarks/cv/recipes")
    assert job_recipe.default_folder("one", recipe).name.endswith("-dpsgd-6a2717af")
