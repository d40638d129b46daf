"""Commands and subclasses that were written for an earlier release need no change."""

import shutil

import numpy as np
import pytest
import torch
import yaml
from conftest import REPOSITORY
from pydantic import ValidationError

from horovod_dpsgd import Topology
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.formats import FORMAT
from horovod_dpsgd.training import Recipe, Task
from horovod_dpsgd.training.config import job_recipe
from horovod_dpsgd.training.config.command_recipe import kept_by_job, recipe_of
from horovod_dpsgd.training.micro_batches import MicroBatches
from horovod_dpsgd.training.storage import upgrade
from horovod_dpsgd.training.storage.data_record import DataRecord, Part, file_digest
from horovod_dpsgd.training.storage.user_files import RECORDS

KEYS = dict(task="folder", model="mlp", lr=1, batch_size=2, max_steps=1)
STORED = KEYS | {"format": 13, "legacy": ["full_decoding"]}
NAMES = {
    Task: """best_by chance_loss check_init_from class_names classes continues describe_heldout evaluates_at_start
        groups heldout_figures heldout_samples interim_samples known_by largest_batch load_config loading_code loss
        make_model micro_batches network order other_errors pretrained reported_as save_config save_data_record score
        shard_batches tokens_per_sample train_batches""",
    Topology: """consensus_contraction exchange expected_gram graph local_steps matrix partner partners period
        permutation relabelled row shares spectral_gap strength summed""",
}


@pytest.fixture
def command(tmp_path, monkeypatch):
    """Returns the recipe of a command line, beside a run of 0.8.0."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "old").mkdir()
    (tmp_path / "old/config.yaml").write_text(yaml.safe_dump(STORED))
    (tmp_path / "mine.yaml").write_text(yaml.safe_dump(KEYS))
    return lambda words: recipe_of(words.split(), tmp_path)


def test_a_stored_config_is_a_recipe(command):
    assert Recipe(**STORED).legacy == command("--output old --resume").legacy
    with pytest.raises(ValidationError):
        Recipe(**KEYS, format=FORMAT + 1)


def test_a_run_resumes_by_its_own_command(command):
    resume = "--recipe mine --output old --resume auto"
    assert command(f"{resume} --set legacy=[full_decoding]").legacy == command(resume).legacy
    with pytest.raises(RecipeError, match="another recipe"):
        command(f"{resume} --set legacy=[class_folders_only]")


def test_a_run_on_own_images_keeps_its_length_its_flips_and_its_folder(tmp_path):
    recipes = REPOSITORY / "benchmarks/cv/recipes"
    words = ["--recipe", "fine-tune-resnet", "--output", str(tmp_path), "--resume", "auto"]
    new = recipe_of([*words, "--max-steps", "80"], recipes)
    stored = new.model_dump(mode="json", exclude={"min_steps", "allow_divergence"}) | {"format": 25}
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(stored))
    resumed = recipe_of(words, recipes)
    assert (resumed.total_steps(50_000), resumed.legacy) == (80, ["leaky_splits", "mirrored_images"])
    assert "mirrored_images" not in recipe_of(["--init-from", str(tmp_path)], recipes).legacy

    continued = new.model_copy(update=kept_by_job(tmp_path))  # as an elastic job does without --resume
    assert upgrade.elastic_state({"format": 25, "recipe": stored}, {})["recipe"]["legacy"] == continued.legacy
    assert job_recipe.default_folder("job", continued) == job_recipe.default_folder("job", new)


def test_a_run_of_whisper_keeps_its_batch_and_its_loss(tmp_path):
    recipes = REPOSITORY / "benchmarks/asr/recipes"
    words = ["--recipe", "fine-tune-whisper", "--output", str(tmp_path), "--resume", "auto"]
    stored = recipe_of(words, recipes).model_dump(mode="json") | dict(format=16, batch_size=64, min_rank_batch=None)
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(stored))
    resumed = recipe_of(words, recipes)
    resumed.fit_batch(ranks=16, samples=270)
    assert (resumed.batch_size, resumed.legacy) == (64, ["untrained_language_token", "leaky_splits"])
    assert upgrade.elastic_state({"format": 16, "recipe": stored}, {})["recipe"]["legacy"] == resumed.legacy


@pytest.mark.parametrize("recipe", ["", "--recipe mine"])
def test_init_from_keeps_what_decides_on_classes_and_splits(command, recipe):
    assert command(f"{recipe} --init-from old").legacy == ["format_13_layouts", "unseeded_task", "leaky_splits"]
    assert command(f"{recipe} --init-from old --set legacy=[]").legacy == []


@pytest.mark.parametrize("has_record", [False, True])
def test_init_from_keeps_old_rules_only_for_the_old_data(command, has_record, tmp_path):
    for folder, content in {"pets": "old", "copy": "old", "other": "new", "moved/pets": "old"}.items():
        (tmp_path / folder).mkdir(parents=True)
        (tmp_path / folder / "0.png").write_text(content)
    (tmp_path / "old/config.yaml").write_text(yaml.safe_dump(STORED | {"data_dir": "pets"}))
    if has_record:
        part = Part("train", "", np.array([b"0.png"]), np.zeros(1), np.array([file_digest(b"pets/0.png")], np.uint64))
        (tmp_path / "old" / RECORDS).mkdir()
        DataRecord((), part, part).save(tmp_path / "old" / RECORDS)

    def kept(folder):
        return command(f"--init-from old --data-dir {folder}").legacy

    assert kept("pets") and kept("copy") and not kept("other")
    assert kept("other --set model=net.py:make") == ["unseeded_task"]
    shutil.rmtree("pets")
    assert kept("moved/pets") and not kept("other")


@pytest.mark.parametrize("base", NAMES)
def test_a_base_class_gains_no_name_that_a_subclass_may_have(base):
    names = {name for name in vars(base) if not name.startswith(("__", "_abc"))}
    assert names == set(NAMES[base].split())


@pytest.mark.parametrize(
    ("member", "parts"),
    [
        (4, 2),
        (property(lambda self: [4]), 2),
        (lambda self, batch: [batch], 2),
        (lambda self, batch, parts: [batch], 1),
        (staticmethod(lambda rows, count: [rows]), 1),
    ],
)
def test_micro_batches_is_called_only_if_it_overrides_the_method(member, parts):
    members = dict.fromkeys(Task.__abstractmethods__) | {"micro_batches": member}
    task = type("Own", (Task,), members)()
    assert len(MicroBatches(task).cut((torch.ones(4),), 2)) == parts


def test_a_task_may_call_its_own_override_of_micro_batches():
    class Own(Task):
        make_model = train_batches = shard_batches = loss = None

        def micro_batches(self, batch, count):
            return super().micro_batches(batch, 2 * count)

        def score(self, model, batch):
            return self.micro_batches(batch, 1)

    assert len(MicroBatches(Own()).cut((torch.ones(4),), 2)) == 4
