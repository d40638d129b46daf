"""`topology: auto` in recipes: a run chooses once, a resume keeps the choice, and a new run chooses again."""

import pytest
import torch
from conftest import REPOSITORY

from horovod_dpsgd.training.config import command_recipe, topology_choice

LARGE = torch.nn.Linear(1000, 1000, device="meta")
TWO_HOSTS = (0, 0, 1, 1)


def read(words, program="cv"):
    return command_recipe.recipe_of(words.split(), REPOSITORY / "benchmarks" / program / "recipes")


def started(words, node_of=TWO_HOSTS, program="cv"):
    recipe = read(words, program)
    topology_choice.settle(recipe, LARGE, node_of)
    return recipe


def choice(recipe):
    return recipe.topology, recipe.compression


def test_only_the_recipes_for_ones_own_data_choose():
    paths = (REPOSITORY / "benchmarks").glob("*/recipes/*.yaml")
    choosing = {path.stem for path in paths if read(f"--recipe {path}").auto_topology}
    tuning = {f"fine-tune-{name}" for name in ("photos", "resnet", "encoder", "gpt2", "chat", "whisper")}
    assert choosing == tuning | {"speech-phones", "mnist-default"}


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("", ("hierarchical", 4)),
        ("--set ranks_per_learner=1", ("hierarchical", 4)),
        ("--topology matching", ("matching", "none")),
        ("--set compression=64", ("matching", 64)),
        ("--set ranks_per_learner=host", ("matching", "none")),
        ("--set mix_moments=true", ("matching", "none")),
        ("--algo adpsgd", ("matching", "none")),
        ("--algo ssgd", ("matching", "none")),
    ],
)
def test_other_options_may_rule_the_choice_out(options, expected):
    assert choice(started(f"--recipe fine-tune-resnet {options}")) == expected


def test_frozen_weights_do_not_count():
    recipe = read("--recipe fine-tune-resnet")
    topology_choice.settle(recipe, torch.nn.Linear(1000, 1000, device="meta").requires_grad_(False), TWO_HOSTS)
    assert choice(recipe) == ("matching", "none")


@pytest.mark.parametrize("again", ["", "--recipe fine-tune-resnet", "--topology auto"])
@pytest.mark.parametrize(
    ("options", "node_of"), [("", TWO_HOSTS), ("", (0, 0, 0, 0)), ("--topology matching", TWO_HOSTS)]
)
def test_a_resume_keeps_what_the_run_has(tmp_path, options, node_of, again):
    stored = started(f"--recipe fine-tune-resnet {options}", node_of)
    (tmp_path / "config.yaml").write_text(stored.text())
    assert choice(read(f"{again} --output {tmp_path} --resume")) == choice(stored)


def test_an_elastic_job_resumes_a_choice_for_a_fixed_group_with_matching(tmp_path, monkeypatch):
    (tmp_path / "config.yaml").write_text(started("--recipe fine-tune-resnet").text())
    monkeypatch.setattr(command_recipe, "is_elastic", lambda: True)
    assert choice(read(f"--output {tmp_path} --resume")) == ("matching", "none")


@pytest.mark.parametrize(
    ("options", "node_of", "expected"),
    [
        ("", TWO_HOSTS, ("hierarchical", 4)),
        ("", (0, 0), ("matching", "none")),
        ("--algo ssgd", TWO_HOSTS, ("matching", "none")),
        ("--topology ring", TWO_HOSTS, ("ring", "none")),
    ],
)
def test_a_new_run_with_a_stored_recipe_chooses_again(tmp_path, options, node_of, expected):
    (tmp_path / "config.yaml").write_text(started("--recipe fine-tune-resnet").text())
    assert choice(started(f"--recipe {tmp_path}/config.yaml {options}", node_of)) == expected
