"""What a run settles when it starts, and keeps when it resumes."""

import json
import shutil
from types import SimpleNamespace

import pytest
import torch
import yaml
from conftest import HUNG, REPOSITORY, error_line, find_program, run

from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.formats import FORMAT
from horovod_dpsgd.training.config.command_recipe import recipe_of
from horovod_dpsgd.training.startup import batch_norm
from horovod_dpsgd.training.storage.checkpoints import checkpoint
from horovod_dpsgd.training.storage.checkpoints.manifest import MANIFEST, folder_of

BUILT_IN = sorted(REPOSITORY.glob("benchmarks/*/recipes/*.yaml"))
CV, NLP = (REPOSITORY / "benchmarks" / program / "recipes" for program in ("cv", "nlp"))


def settled(words, ranks, folder=CV, samples=10**6):
    recipe = recipe_of(words.split(), folder)
    recipe.fit_batch(ranks, samples)
    recipe.check_learners(ranks)
    return recipe


@pytest.mark.parametrize("path", BUILT_IN, ids=lambda path: path.stem)
def test_every_built_in_recipe_fits_any_number_of_ranks_and_resumes_so(path, tmp_path, soak):
    keys = yaml.safe_load(path.read_text())
    for ranks in (1, 3, 6, 16, 64) if soak else (3, 64):
        recipe = settled(f"--recipe {path.stem}", ranks, path.parent)
        wanted = max(keys["batch_size"], ranks * keys["min_rank_batch"])
        unit = 8 if wanted % ranks and wanted / ranks >= 128 else 1
        assert recipe.batch_size % (unit * ranks) == 0
        assert abs(recipe.batch_size - wanted) <= unit * ranks / 2
        (tmp_path / "config.yaml").write_text(recipe.text())
        resumed = settled(f"--recipe {path.stem} --output {tmp_path} --resume", 1, path.parent)
        assert resumed.text() == recipe.text()


def test_a_rounded_batch_has_micro_batches_but_a_stored_prime_is_kept(tmp_path):
    recipe = settled("--recipe imagenet", 12)
    assert recipe.batch_size == 12 * 680
    recipe.batch_size = 12 * 683
    (tmp_path / "config.yaml").write_text(recipe.text())
    assert settled(f"--recipe imagenet --output {tmp_path} --resume", 12).batch_size == 12 * 683
    assert settled("--recipe mnist", 16).batch_size == 2000


@pytest.mark.parametrize("typed", ["--batch-size 2000", "--set batch_size=2000"])
def test_a_typed_batch_is_never_changed(typed):
    assert "not divisible by 3" in error_line(RecipeError, settled, f"--recipe mnist {typed}", 3)


def test_a_batch_fits_the_users_micro_batches_and_a_small_training_set():
    assert settled("--recipe fine-tune-resnet --epochs 3", 16).batch_size == 64
    assert settled("--recipe mnist --set accumulate=4", 3).batch_size == 2004
    assert settled("--recipe fine-tune-resnet --set min_rank_batch=16", 16, samples=100).batch_size == 96


@pytest.mark.parametrize(("samples", "batch"), [(270, 16), (10_000, 16), (11_000, 32), (22_000, 64), (10**6, 64)])
def test_a_recipe_in_epochs_raises_its_batch_only_if_enough_steps_remain(samples, batch):
    recipe = settled("--recipe fine-tune-whisper", 16, REPOSITORY / "benchmarks/asr/recipes", samples)
    assert recipe.batch_size == batch


def test_a_users_min_rank_batch_holds_however_few_steps_remain(tmp_path):
    (tmp_path / "own.yaml").write_text("{task: t, model: m, lr: 1, batch_size: 2, min_rank_batch: 8, epochs: 1}")
    assert settled("--recipe own", 2, tmp_path, samples=400).batch_size == 16
    words = "--recipe fine-tune-whisper --set min_rank_batch=2"
    assert settled(words, 16, REPOSITORY / "benchmarks/asr/recipes", samples=270).batch_size == 32


def test_a_built_in_recipe_resumes_a_run_that_lacks_its_new_options_by_any_path(tmp_path):
    stored = settled("--recipe fine-tune-chat", 2, NLP)
    del stored.data_options["equal_token_weights"]
    (tmp_path / "config.yaml").write_text(stored.text())
    path = NLP / "../recipes/fine-tune-chat.yaml"
    for name in (path.stem, path, shutil.copy(path, tmp_path)):
        assert settled(f"--recipe {name} --output {tmp_path} --resume auto", 2, NLP).text() == stored.text()


@pytest.mark.parametrize(("options", "gamma"), [("", 0.5), ("--set decay=steps --set decay_epochs=[2]", 0.1)])
def test_the_factor_of_the_default_schedule_is_not_that_of_the_users(tmp_path, options, gamma):
    stored = settled(f"--recipe mnist-default {options}", 1)
    assert stored.decay_gamma == gamma
    stored.decay_gamma = 0.5  # as in every such run of version 0.8.0
    (tmp_path / "config.yaml").write_text(stored.text())
    assert settled(f"--recipe mnist-default {options} --output {tmp_path} --resume", 1).decay_gamma == 0.5


@pytest.mark.parametrize(("is_chosen_by_run", "kept"), [(True, 4), (False, 1)])
def test_a_resume_by_the_recipe_keeps_only_the_accumulate_that_the_run_has_chosen(tmp_path, is_chosen_by_run, kept):
    stored = settled("--recipe mnist --set accumulate=4", 1)
    stored.auto_accumulate = is_chosen_by_run
    (tmp_path / "config.yaml").write_text(stored.text())
    resumed = settled(f"--recipe mnist --output {tmp_path} --resume", 1)
    assert (resumed.accumulate, resumed.auto_accumulate) == (kept, True)
    assert settled(f"--output {tmp_path} --resume", 1).accumulate == 4


def test_a_newer_format_is_refused_and_not_taken_for_damage(tmp_path):
    newer = json.dumps({"format": FORMAT + 1, "unknown": 1})
    (saved := folder_of(tmp_path, 5)).mkdir()
    for path in (tmp_path / "config.yaml", saved / MANIFEST):
        path.write_text(newer)
    assert f"format {FORMAT + 1}" in error_line(RecipeError, settled, f"--output {tmp_path} --resume", 1)
    assert f"format {FORMAT + 1}" in error_line(DataError, checkpoint.newest, tmp_path, print)


def test_batch_norm_gets_eight_samples_or_is_frozen_or_warns():
    model = torch.nn.Sequential(torch.nn.BatchNorm1d(1))
    recipe = settled("--recipe mnist --batch-size 32 --set accumulate=2", 2)
    assert batch_norm.remark(model, recipe, 2) is None and "--batch-size 64" in batch_norm.remark(model, recipe, 4)
    batch_norm.freeze(model)
    model.train()(torch.tensor([[1.0], [2.0]])).sum().backward()
    assert model[0].running_mean == 0 and model[0].weight.grad == pytest.approx(3, rel=1e-4)
    assert batch_norm.remark(model, recipe, 4) is None


@pytest.mark.parametrize(
    ("ranks", "samples", "pretrained", "is_frozen"),
    [(2, 5000, True, False), (16, 5000, True, True), (1, 100, True, True), (16, 100, False, False)],
)
def test_few_photos_freeze_pretrained_statistics_for_the_whole_run(tmp_path, ranks, samples, pretrained, is_frozen):
    recipe = settled("--recipe fine-tune-photos", ranks)
    batch_norm.settle(recipe, SimpleNamespace(pretrained=pretrained, samples=samples), ranks)
    (tmp_path / "config.yaml").write_text(recipe.text())
    assert settled(f"--recipe fine-tune-photos --output {tmp_path} --resume", 4).freeze_batch_norm is is_frozen


@pytest.mark.parametrize("options", ["--set decay=cosine", "--set decay=constant", "--warmup 9", "--diagnostics"])
def test_the_default_recipe_takes_the_options_of_the_papers(options):
    default, papers = (settled(f"--recipe {name} {options}", 5) for name in ("mnist-default", "mnist"))
    different = {key for key, value in default if value != getattr(papers, key)}
    different -= {"rescale_updates", "scale_clipping"}  # the paper has plain eq. 2
    assert different <= {"lr", "topology", "auto_topology", "auto_choice", "decay", "decay_epochs", "decay_gamma"}
    assert not papers.decay_epochs


@pytest.mark.slow
def test_the_default_recipe_learns_mnist(loaded_python):
    lines = run([loaded_python, str(find_program("default_recipe.py")), "1,16", "2"], HUNG, 0).stdout.splitlines()
    errors = [float(line.split()[-1]) for line in lines]
    ssgd, dpsgd = errors[:2], errors[2:]
    assert [error <= 3.5 for error in dpsgd] == [True, True], lines
    assert all(error < 10 for error in ssgd), "SSGD ends at 3 to 5 % (results/recipes.md), unless it collapses"
