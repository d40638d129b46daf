"""Checkpoints on mounted buckets, which lack some operations of a file system."""

import errno
import itertools
import os
from pathlib import Path

import psutil
import pytest
import torch
from support.checkpoints import save_steps

from horovod_dpsgd.integrations.elastic.saving import numbered_folders
from horovod_dpsgd.system.checkpoint_files import write_state
from horovod_dpsgd.system.files import move_folder
from horovod_dpsgd.training.storage.checkpoints.manifest import Manifest, folders


class Killed(BaseException):
    pass


@pytest.fixture
def kill_after(monkeypatch):
    """Refuses to rename folders, as gcsfuse does. The result interrupts the program after this many renamed files."""
    left = -1

    def rename(source, target):
        nonlocal left
        if source.is_dir():
            raise OSError(errno.EMFILE, "Too many open files")
        os.replace(source, target)
        if (left := left - 1) == 0:
            raise Killed

    def set_limit(files):
        nonlocal left
        left = files

    monkeypatch.setattr(Path, "rename", rename)
    monkeypatch.setattr(Path, "replace", rename)
    return set_limit


def test_only_whole_checkpoints_are_found_wherever_a_save_is_interrupted(tmp_path, kill_after):
    for files in itertools.count(1):
        folder = tmp_path / str(files)
        assert save_steps(folder, 1, 1) == ["step-00000001"]
        kill_after(files)
        try:
            assert save_steps(folder, 2, keep=1) == ["step-00000002"]
            break
        except Killed:
            assert {Manifest.read(path).damage() for path in folders(folder)} == {None}
        save_steps(folder, 3, keep=1)
        assert [path.name for path in folder.iterdir() if path.is_dir()] == ["step-00000003"]
    assert files > 6


def test_accelerate_resumes_from_a_folder_only_once_it_has_all_files(tmp_path, kill_after):
    source, target = tmp_path / "hidden", tmp_path / "checkpoint_4"
    (source / "shards").mkdir(parents=True)
    for name in ("model", "shards/optimizer"):
        (source / name).touch()
    kill_after(1)
    with pytest.raises(Killed):
        move_folder(source, target)
    assert (target / "model").exists() and not numbered_folders(tmp_path, "checkpoint_")
    move_folder(source, target)
    assert (target / "shards/optimizer").exists() and numbered_folders(tmp_path, "checkpoint_") == {4: target}


def test_a_file_is_closed_before_it_is_checked(tmp_path, monkeypatch):
    was_open = []

    def load(path, **_):
        was_open.append(str(path) in [file.path for file in psutil.Process().open_files()])

    monkeypatch.setattr(torch, "load", load)
    write_state(tmp_path / "state.pt", {}, must_load=True)
    assert was_open == [False]
