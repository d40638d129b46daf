"""Stored recipes, and those that a user has written with old keys, become recipes of today."""

import pytest
import yaml
from conftest import REPOSITORY

from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.config import command_recipe, job_recipe
from horovod_dpsgd.training.config.command_recipe import continuing, recipe_of
from horovod_dpsgd.training.migrate import files
from horovod_dpsgd.training.migrate.data import Layouts, Rules, rules_of, unrecorded_layouts
from horovod_dpsgd.training.storage.data_record import DataRecord

KEYS = dict(task="folder", model="mlp", lr=1, batch_size=2, max_steps=1)
OLD_IMAGES = {"full_decoding": True, "flips": True}
LORA = {"task": "chat", "model": "hf:base", "model_options": {"lora_rank": 2}}


@pytest.fixture
def command(tmp_path, monkeypatch):
    """Returns the recipe of a command line, beside a run `old` that has stored these keys."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "old").mkdir()

    def read(words, number=12, **keys):
        (tmp_path / "old/config.yaml").write_text(yaml.safe_dump(KEYS | {"format": number} | keys))
        (tmp_path / "mine.yaml").write_text(yaml.safe_dump(KEYS | {"task": keys.get("task", "folder")}))
        return recipe_of(words.split(), tmp_path)

    return read


@pytest.mark.parametrize(
    ("keys", "options"),
    [
        ({"task": "text", "data_version": 1}, {"tokenize": "lines"}),
        ({"task": "passages", "format": 1}, {"tokenize": "lines"}),
        ({"task": "text", "format": 1}, {"tokenize": "stripped_lines"}),
        ({"task": "text", "format": 1, "local_steps": 1}, {"tokenize": "lines"}),
        ({"task": "text", "data_version": 2, "chat_version": 1, "legacy": ["set_wins"]}, {}),
        ({"task": "chat", "format": 20}, {"whole_answers": False}),
        ({"task": "chat", "format": 21, "data_version": 3}, {}),
        ({"legacy": ["full_decoding"]}, {"full_decoding": True}),
        ({"format": 12}, OLD_IMAGES),
        ({"format": 25}, {"flips": True}),
        ({"format": 25, "data_options": {"flips": False}}, {"flips": False}),
        ({"format": 26, "legacy": [], "data_version": 2, "chat_version": 3}, {}),
        ({"task": "of the user", "format": 1}, {}),
    ],
)
def test_old_keys_become_data_options(keys, options):
    assert Recipe(**KEYS | keys).data_options == options


def test_an_old_run_keeps_its_seed_its_steps_and_the_shapes_of_its_adapter():
    old = Recipe(**KEYS | LORA, format=14)
    assert (old.seed_task, old.rescale_updates, old.scale_clipping) == (False, False, False)
    assert old.model_options["trained_tokens"] == []
    later = Recipe(**KEYS | LORA, format=15)
    assert later.seed_task and "trained_tokens" not in later.model_options


@pytest.mark.parametrize("setting", ["legacy=[other]", "legacy=full_decoding", "data_version=4", "format=99"])
def test_a_value_that_no_release_had_is_refused(command, setting):
    with pytest.raises(RecipeError, match=setting.partition("=")[0]):
        command(f"--recipe mine --set {setting}")


@pytest.mark.parametrize("words", ["", "--recipe mine", "--recipe mine --set legacy=[full_decoding]"])
def test_a_run_resumes_by_its_own_command_before_and_after_it_is_stored_anew(command, tmp_path, words):
    resumed = command(f"{words} --output old --resume auto")
    assert resumed.data_options == OLD_IMAGES and not resumed.seed_task
    (tmp_path / "old/config.yaml").write_text(resumed.text())
    assert recipe_of(f"{words} --output old --resume auto".split(), tmp_path).text() == resumed.text()


def test_a_resume_cannot_change_what_the_run_keeps(command):
    with pytest.raises(RecipeError, match="another recipe"):
        command("--output old --resume --set data_options.flips=false")


@pytest.mark.parametrize(
    ("words", "task", "options"),
    [
        ("--init-from old", "folder", {}),
        ("--init-from old", "chat", {"tokenize": "lines"}),  # the weights need its tokens
        ("--init-from old --set data_version=2 --set chat_version=1", "chat", {"whole_answers": False}),
        ("--recipe old/config.yaml", "folder", OLD_IMAGES),
        ("--recipe mine --init-from old", "folder", {}),
    ],
)
def test_a_new_run_inherits_only_the_tokens_and_the_seed(command, words, task, options):
    new = command(words, 8, task=task, local_steps=1)
    assert new.data_options == options and not new.seed_task


def test_another_task_is_seeded(command):
    assert command("--recipe mine --init-from old --set task=other").seed_task


def test_an_elastic_job_continues_its_folder_and_its_state_without_resume(command, monkeypatch):
    monkeypatch.setattr(command_recipe, "is_elastic", lambda: True)
    own = command("--recipe mine --output old", 13, legacy=["full_decoding"]).model_dump()
    assert own["data_options"] == OLD_IMAGES and not own["rescale_updates"]
    stored = KEYS | {"data_options": {}, "model_options": {}}
    for state in ({"recipe": stored}, {"recipe": stored | {"legacy": ["full_decoding"]}, "format": 13}):
        assert files.elastic_state(state, {}, own)["recipe"]["data_options"] == OLD_IMAGES


@pytest.mark.parametrize("number", [25, 27])
def test_a_run_on_own_images_keeps_its_length_and_its_default_folder(tmp_path, number):
    recipes = REPOSITORY / "benchmarks/cv/recipes"
    words = ["--recipe", "fine-tune-resnet", "--output", str(tmp_path), "--resume", "auto"]
    new = recipe_of([*words, "--max-steps", "80"], recipes)
    later_keys = {"min_steps", "allow_divergence"} if number == 25 else set()
    stored = new.model_dump(mode="json", exclude=later_keys) | {"format": number}
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(stored))
    assert recipe_of(words, recipes).total_steps(50_000) == 80
    continued = continuing(new, tmp_path)
    assert continued.data_options.get("flips", False) == (number == 25)
    assert job_recipe.default_folder("job", new, continued) == job_recipe.default_folder("job", new)


def test_a_run_without_a_decay_keeps_the_length_that_its_recipe_had(tmp_path):
    recipes = REPOSITORY / "benchmarks/cv/recipes"
    words = ["--recipe", "fine-tune-resnet", "--set", "decay=constant", "--output", str(tmp_path), "--resume", "auto"]
    begun = recipe_of([*words, "--max-steps", "20"], recipes)
    stored = begun.model_dump(mode="json", exclude={"min_steps", "allow_divergence"}) | {"format": 25}
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(stored))
    for _ in range(2):
        resumed = recipe_of(words, recipes)
        assert resumed.total_steps(100) == resumed.total_steps(50_000) == 80
        (tmp_path / "config.yaml").write_text(resumed.text())
    assert recipe_of([*words, "--max-steps", "90"], recipes).total_steps(100) == 90


@pytest.mark.parametrize(
    ("options", "checksum"),
    [
        ("", "6a2717af"),
        ("--set task=text --set data_version=1", "8546b1ef"),
        ("--set task=folder --set legacy=[full_decoding]", "e9fb6753"),
    ],
)
def test_an_elastic_job_without_output_finds_the_folder_that_version_0_11_gave_it(options, checksum):
    words = f"--recipe=mnist-default --device=cpu --data-dir=/data {options}"
    recipe = recipe_of(words.split(), REPOSITORY / "benchmarks/cv/recipes")
    assert job_recipe.default_folder("one", recipe).name.endswith(f"-dpsgd-{checksum}")


@pytest.mark.parametrize(
    ("options", "legacy", "name"),  # the names are those of version 0.13
    [
        ("", "[unseeded_task]", "mnist-dpsgd-85cca6cc"),  # as --init-from has passed it on
        ("task=folder legacy={}", "[unrecorded_splits,full_decoding]", "folder-dpsgd-8ab59f83"),
        ("task=text data_version=1 legacy={}", "[stripped_lines]", "text-dpsgd-1c225789"),
        ("task=chat model=hf:base model_options.lora_rank=2 legacy={}", "[frozen_embeddings]", "chat-dpsgd-5cfe6378"),
    ],
)
def test_an_elastic_job_on_old_rules_keeps_its_default_folder(tmp_path, monkeypatch, options, legacy, name):
    monkeypatch.chdir(tmp_path)
    settings = [f"--set={option}" for option in options.format(legacy).split()]
    words = ["--recipe=mnist-default", "--device=cpu", "--data-dir=/data", *settings]
    recipe = recipe_of(words, REPOSITORY / "benchmarks/cv/recipes")
    run = tmp_path / "runs" / name
    damaged = run.with_name(f"{name[:-8]}0")
    for folder, text in ((run, f"format: 25\nlegacy: {legacy}"), (damaged, "legacy: [")):
        folder.mkdir(parents=True)
        (folder / "config.yaml").write_text(text)

    assert not job_recipe.default_folder("another", recipe).exists()
    assert job_recipe.default_folder("one", recipe).samefile(run)
    (run / "config.yaml").write_text("format: 27")  # as a resume leaves it
    assert job_recipe.default_folder("one", recipe).samefile(run)


def test_a_run_of_whisper_keeps_its_batch(tmp_path):
    recipes = REPOSITORY / "benchmarks/asr/recipes"
    words = ["--recipe", "fine-tune-whisper", "--output", str(tmp_path), "--resume", "auto"]
    stored = recipe_of(words, recipes).model_dump(mode="json") | dict(format=16, batch_size=64, min_rank_batch=None)
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(stored))
    resumed = recipe_of(words, recipes)
    resumed.fit_batch(ranks=16, samples=270)
    assert resumed.batch_size == 64


@pytest.mark.parametrize(
    ("keys", "rules"),
    [
        ({"format": 10}, Rules(Layouts.FORMAT_10, 1)),
        ({"format": 12}, Rules(Layouts.FORMAT_12, 1)),
        ({"format": 13}, Rules(Layouts.FORMAT_13, 1)),
        ({"format": 22, "chat_version": 2}, Rules(Layouts.FORMAT_25, 2)),
        ({"format": 26, "chat_version": 3, "legacy": ["unrecorded_splits"]}, Rules(Layouts.FORMAT_12, 3)),
        ({"format": 26, "chat_version": 3, "legacy": []}, Rules()),
    ],
)
def test_old_rules_hold_until_the_run_has_a_record(tmp_path, keys, rules):
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(KEYS | keys))
    assert rules_of(tmp_path, None) == rules and unrecorded_layouts(tmp_path) == rules.layouts
    DataRecord.path_in(tmp_path).parent.mkdir()
    DataRecord.path_in(tmp_path).touch()
    assert unrecorded_layouts(tmp_path) is Layouts.TODAY
