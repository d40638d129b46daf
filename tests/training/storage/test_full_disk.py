"""A full disk neither ends a run that can still be saved, nor costs its last good checkpoint."""

import errno
import shutil
from contextlib import closing
from types import SimpleNamespace

import pytest
import torch
from support.checkpoints import save_step, save_steps, state

from benchmarks.cv.mnist_task import MnistTask
from horovod_dpsgd.system.checkpoint_files import CheckpointError, write_state
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.loop import Trainer
from horovod_dpsgd.training.startup import disk
from horovod_dpsgd.training.storage import run_folder
from horovod_dpsgd.training.storage.checkpoints import checkpoint
from horovod_dpsgd.training.storage.checkpoints.manifest import MANIFEST, file_name, folder_of, folders, step_of
from horovod_dpsgd.training.storage.export import saved_model


def no_space(*_):
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.fixture
def trainer(learners, tmp_path):
    keys = dict(task="mnist", model="mlp", synthetic=True, optimizer="adam", lr=1e-3, batch_size=2)
    recipe = Recipe(**keys, max_steps=4, checkpoint_every=1, keep=2)
    with closing(Trainer(recipe, MnistTask(recipe), learners, tmp_path)) as made:
        yield made


def fail_in_step(step, monkeypatch):
    def write(path, content):
        write_state(path, content)
        assert len(list(path.parents[1].iterdir())) <= 2, "the surplus goes first"
        if content.get("algorithm", {}).get("step") == step:
            no_space()

    monkeypatch.setattr(checkpoint, "write_state", write)


def test_training_continues_after_a_failed_save(trainer, tmp_path, monkeypatch, capsys):
    fail_in_step(3, monkeypatch)
    monkeypatch.setattr(trainer.state.log._events, "add_scalar", no_space)
    assert trainer.train()["steps"] == 4
    assert sorted(map(step_of, tmp_path.glob("checkpoints/*"))) == [2, 4]
    said = capsys.readouterr().out
    assert "step 3 is not saved" in said and "checkpoint after step 2 (saved in" in said


def test_a_failed_last_save_is_an_error_after_the_model_is_saved(trainer, tmp_path, monkeypatch):
    fail_in_step(4, monkeypatch)
    with pytest.raises(CheckpointError, match="No space left"):
        trainer.train()
    assert sorted(path.name for path in tmp_path.glob("checkpoints/*")) == ["step-00000003", "step-00000004"]
    saved = saved_model.load([tmp_path])
    assert saved.step == 4
    torch.testing.assert_close(saved.weights, trainer.model.state_dict())
    said = []
    assert checkpoint.newest(tmp_path / "checkpoints", said.append).step == 3
    assert "it has only the mean weights" in said[0]


def test_a_run_whose_model_is_not_saved_has_no_result(trainer, tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint, "write_state", no_space)
    with pytest.raises(CheckpointError, match="No space left"):
        trainer.train()
    assert not any(tmp_path.glob("checkpoints/*")) and not (tmp_path / "result.json").exists()


def test_the_final_mean_does_not_replace_a_checkpoint_that_cannot_be_read(tmp_path):
    save_steps(tmp_path, 1)
    last = checkpoint.newest(tmp_path, print)
    (last.folder / MANIFEST).write_text("")
    with pytest.raises(CheckpointError, match="cannot be read"):
        checkpoint.save_mean(last, dict)
    assert (last.folder / file_name(0)).exists()


def test_the_last_good_checkpoint_outlives_a_newer_damaged_one(tmp_path, monkeypatch):
    save_steps(tmp_path, 1, 2)
    (tmp_path / "step-00000002/learner-000.pt").unlink()
    monkeypatch.setattr(checkpoint, "write_state", no_space)
    with pytest.raises(CheckpointError):
        save_step(tmp_path, 3, state(3), keep=2, last_good=tmp_path / "step-00000001")
    assert checkpoint.newest(tmp_path, print).step == 1


def test_a_resume_first_deletes_what_a_killed_save_has_left(tmp_path):
    (tmp_path / "checkpoints/.step-00000002.partial").mkdir(parents=True)
    run_folder.claim(tmp_path, resume=True)
    assert not any(tmp_path.glob("checkpoints/*"))


@pytest.mark.parametrize(("models", "warns"), [(6.9, True), (7.1, False)])
def test_the_start_compares_the_disk_with_two_checkpoints_and_the_best_model(
    trainer, models, warns, monkeypatch, capsys
):
    free = models * sum(p.nbytes for p in trainer.model.parameters())
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=free, free=free))
    disk.check(trainer.state)
    assert ("has room for" in capsys.readouterr().err) == warns


@pytest.mark.parametrize("obstacle", ["link", "open file"])
def test_an_old_checkpoint_that_cannot_be_deleted_blocks_no_save(tmp_path, obstacle, monkeypatch, caplog):
    def busy(_folder):
        raise OSError(errno.EBUSY, "Device or resource busy")

    folder = tmp_path / "checkpoints"
    save_steps(folder, 1, 2)
    old = folder / "step-00000001"
    if obstacle == "link":
        old.symlink_to(old.rename(tmp_path / "moved"))
    else:
        monkeypatch.setattr(shutil, "rmtree", busy)
    for step in (3, 4):
        save_step(folder, step, state(step), keep=2, last_good=folder_of(folder, step - 1))
    assert list(map(step_of, folders(folder))) == ([4, 3, 1] if obstacle == "link" else [4, 3])
    assert caplog.text.count(f"the old checkpoint {old} is not deleted") == 1
