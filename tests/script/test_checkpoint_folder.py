"""The files of `checkpointing`, on disks that fail and beside other runs."""

import errno
import io
import os
import random
import stat
from pathlib import Path

import pytest
import torch

from horovod_dpsgd.errors import DataError, MachineError
from horovod_dpsgd.formats import FORMAT
from horovod_dpsgd.script.checkpoints import listing
from horovod_dpsgd.script.checkpoints.folder import CheckpointFolder
from horovod_dpsgd.system.checkpoint_files import CheckpointError


def opened(path, job="a"):
    folder = CheckpointFolder(path, job)
    folder.load(0)
    return folder


def save(folder, *steps):
    return [folder.save({"step": step, "weights": torch.arange(5000.0) + step}, step) for step in steps]


def steps_in(path):
    return [torch.load(file, weights_only=True)["step"] for file in sorted(path.iterdir())]


def test_damage_anywhere_leads_to_the_checkpoint_before(tmp_path, caplog):
    chance = random.Random(0)
    for _ in range(60):
        _, newest = save(opened(tmp_path), 1, 2)
        content = bytearray(newest.read_bytes())
        at = chance.choice(
            [chance.randrange(len(content)), chance.randrange(600), len(content) - chance.randint(1, 600)]
        )
        content[at : at + 64] = chance.choice([bytes(64), chance.randbytes(64)])
        newest.write_bytes(content[: at if chance.random() < 0.2 else None])
        caplog.clear()
        state = CheckpointFolder(tmp_path, "a").load(0)
        assert torch.equal(state["weights"], torch.arange(5000.0) + state["step"])
        assert (state["step"] == 1) == ("is damaged" in caplog.text) == (not newest.exists())  # else it hit padding
        newest.unlink(missing_ok=True)


def test_a_read_error_at_any_point_leaves_the_file_alone(tmp_path, monkeypatch):
    class Failing(io.FileIO):
        def read(self, size=-1):
            if next(reads) == failing:
                raise OSError(errno.EIO, "Input/output error")
            return super().read(size)

    paths, plain = save(opened(tmp_path), 1, 2), Path.open
    monkeypatch.setattr(Path, "open", lambda path, mode: Failing(path) if mode == "rb" else plain(path, mode))
    for failing in range(20):  # noqa: B007
        reads = iter(range(10**6))
        with pytest.raises(DataError, match="try again"):
            opened(tmp_path)
        assert sorted(tmp_path.iterdir()) == paths


def test_a_run_does_not_start_again_when_all_checkpoints_are_damaged(tmp_path):
    for path in save(opened(tmp_path), 1, 2):
        path.write_bytes(b"")
    for _ in range(2):  # a supervisor restarts it
        with pytest.raises(DataError, match="No checkpoint is intact"):
            opened(tmp_path)


@pytest.mark.skipif(not hasattr(torch.serialization, "set_crc32_options"), reason="PyTorch always writes checksums")
def test_a_file_without_checksums_loads(tmp_path):
    torch.serialization.set_crc32_options(False)
    try:
        save(opened(tmp_path), 1)
    finally:
        torch.serialization.set_crc32_options(True)
    assert CheckpointFolder(tmp_path, "a").load(0)["step"] == 1


def test_two_stay_also_where_a_folder_cannot_be_synced(tmp_path, monkeypatch):
    def fsync(descriptor):
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(errno.EINVAL, "Invalid argument")
        assert len(list(tmp_path.iterdir())) <= 2, "the disk needs no room for a third"

    monkeypatch.setattr(os, "fsync", fsync)
    (tmp_path / ".checkpoint-000000000001.pt.abc").write_text("left by a learner that died")
    save(opened(tmp_path), 1, 2, 3, 4, 3)
    assert steps_in(tmp_path) == [3, 4]


def test_a_folder_without_renaming_is_refused(tmp_path, monkeypatch):
    def rename(*_):
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(Path, "rename", rename)
    with pytest.raises(MachineError, match="renamed"):
        CheckpointFolder(tmp_path, "a").prove()
    assert not list(tmp_path.iterdir())


def test_a_folder_that_does_not_list_new_files_is_refused(tmp_path, monkeypatch):
    listings, glob = {}, Path.glob
    monkeypatch.setattr(Path, "glob", lambda path, pattern: listings.setdefault(path, list(glob(path, pattern))))
    with pytest.raises(MachineError, match="not listed"):
        CheckpointFolder(tmp_path, "a").prove()
    assert not list(tmp_path.iterdir())


def test_other_learners_do_not_find_the_checkpoint_that_proves_a_folder(tmp_path, monkeypatch):
    def unlink(path, plain=Path.unlink, **options):
        if path.exists():
            found.append(CheckpointFolder(tmp_path, "b").load(0))
        plain(path, **options)

    found = []
    monkeypatch.setattr(Path, "unlink", unlink)
    CheckpointFolder(tmp_path, "a").prove()
    assert found == [None] and not list(tmp_path.iterdir())


def test_a_full_disk_is_named(tmp_path, monkeypatch):
    save(folder := opened(tmp_path), 1)
    monkeypatch.setattr(Path, "open", lambda path, mode: open(path if "r" in mode else "/dev/full", mode))  # noqa: SIM115
    with pytest.raises(CheckpointError, match=r"MB free there.*No space left"):
        save(folder, 2)
    monkeypatch.undo()
    assert steps_in(tmp_path) == [1]


def test_the_files_of_another_run_are_neither_deleted_nor_taken_for_ones_own(tmp_path, caplog):
    first, its_partner, second = opened(tmp_path), opened(tmp_path), opened(tmp_path, job="b")
    save(first, 5)
    assert save(its_partner, 5) == [None] and not caplog.text
    with pytest.raises(CheckpointError, match="another run"):
        save(second, 5)
    save(second, 6, 7, 8)
    assert steps_in(tmp_path) == [5, 7, 8] and "another run" in caplog.text
    save(opened(tmp_path, job="resumed"), 9)
    assert steps_in(tmp_path) == [8, 9]


def test_a_save_reads_no_earlier_checkpoint(tmp_path, monkeypatch):
    save(opened(tmp_path, job="earlier"), 1, 2)
    folder = CheckpointFolder(tmp_path, "a", keep=0)
    folder.load(0)
    monkeypatch.setattr(listing, "damage", lambda path, **_: pytest.fail(f"{path} is read"))
    save(folder, 3, 4, 5)
    assert steps_in(tmp_path) == [1, 2, 3, 4, 5]


def of_run(run, step):
    return {"step": step, "optimizer": {"decentralized": {"format": FORMAT, "progress": {"run": run}}}}


def test_two_runs_in_a_folder_are_refused_unless_one_elastic_job_has_saved_both(tmp_path):
    first, second = opened(tmp_path), opened(tmp_path)
    first.save(of_run(1, 5), 5)
    second.save(of_run(2, 6), 6)
    assert CheckpointFolder(tmp_path, "b").load(0)["step"] == 6
    CheckpointFolder(tmp_path, "b").save(of_run(3, 7), 7)
    with pytest.raises(DataError, match="different runs"):
        opened(tmp_path)


def test_a_run_that_takes_over_a_folder_sets_its_checkpoints_aside(tmp_path):
    opened(tmp_path).save(of_run(1, 5), 5)
    opened(tmp_path, job="b").save(of_run(2, 5), 5)
    assert steps_in(tmp_path / "abandoned-1") == [5]
    assert CheckpointFolder(tmp_path, "c").load(0)["job"] == "b"
