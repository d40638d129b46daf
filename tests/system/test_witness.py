import errno
import os
import shutil

import pytest
from support.attributes import has_attributes

from horovod_dpsgd.system import witness


@pytest.fixture
def folder(tmp_path):
    if not has_attributes(tmp_path):
        pytest.skip("needs extended attributes")
    return tmp_path / "job"


def test_a_note_is_of_one_folder_and_one_job(folder):
    witness.note_saved(folder, "first", 10)
    witness.note_saved(folder, "first", 5)
    assert witness.last_saved(folder, "first") == 5
    assert witness.last_saved(folder, "second") == witness.last_saved(folder.with_name("other"), "first") == -1


def test_a_restored_backup_does_not_hide_later_saves(folder):
    folder.mkdir()
    witness.note_saved(folder, "job", 4)
    backup = shutil.copytree(folder, folder.with_name("backup"))  # with its attributes
    witness.note_saved(folder, "job", 20)
    folder.rmdir()
    backup.rename(folder)
    assert witness.last_saved(folder, "job") == 20


def test_many_jobs_do_not_use_up_the_room_for_attributes(folder):
    for job in range(500):
        witness.note_saved(folder, str(job), 10**12 + job)
    assert witness.last_saved(folder, "499") == 10**12 + 499
    assert witness.last_saved(folder, "0") == -1


def test_a_mounted_folder_can_be_lost_without_its_parent(folder, monkeypatch):
    witness.note_saved(folder, "job", 1)
    monkeypatch.setattr(os.path, "ismount", lambda path: path.name == "job")
    assert witness.last_saved(folder, "job") == -1


def test_nothing_is_known_without_attributes(folder, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOTSUP, "Operation not supported")

    monkeypatch.setattr(os, "setxattr", refuse)
    witness.note_saved(folder, "job", 1)
    assert witness.last_saved(folder, "job") == -1


def test_the_working_directory_keeps_its_own_notes(folder, monkeypatch):
    folder.mkdir()
    monkeypatch.chdir(folder)
    witness.note_saved(folder, "job", 1)
    assert witness.last_saved(folder, "job") == 1
    assert witness.ATTRIBUTE not in os.listxattr(folder.parent)
