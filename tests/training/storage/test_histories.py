"""The newest work wins, whichever disk holds it, in random histories of a fixed group.

Hosts are killed, have outages, return, are replaced and reordered, and their disks fill up. What a disk holds is read
from its files, and not from its manifests.
"""

import errno
import json
import os
import random
import re
import threading
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from unittest import mock

import pytest
import torch
from support.thread_jobs import Killed, run_job

from horovod_dpsgd.errors import MachineError, UserError
from horovod_dpsgd.job import disks as disks_module
from horovod_dpsgd.job.disks import Disks, warn_if_lost_at_requeue
from horovod_dpsgd.system import files, mounts
from horovod_dpsgd.system.checkpoint_files import CheckpointError
from horovod_dpsgd.training.storage import going_back
from horovod_dpsgd.training.storage.checkpoints import checkpoint, proof, search
from horovod_dpsgd.training.storage.checkpoints.manifest import Lineage, Manifest, folder_of, folders, step_of

STARTS = 8
own_disk = threading.local()


@pytest.fixture(autouse=True)
def quick_disks(monkeypatch):
    def fsync(_descriptor):
        if getattr(own_disk, "is_full", False):
            raise OSError(errno.ENOSPC, "No space left on device")

    def move_folder(source, target):
        if getattr(own_disk, "dies", False) and source.suffix == ".partial":
            raise Killed
        return files.move_folder(source, target)

    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(checkpoint, "move_folder", move_folder)
    monkeypatch.setattr(checkpoint, "_random_state", dict)
    monkeypatch.setattr(disks_module, "CACHE_SECONDS", 0)


@dataclass
class Start:
    """One job. `said` and `resumed` are filled in by its first rank."""

    folders: list  # of each rank
    may_average: bool
    keep: int
    saves: int
    full: dict  # for some folders, the save from which on they are full
    dies_last: Path | None = None  # the folder whose host dies just before its part of the last save is in place
    step: int | None = None  # to go back to
    said: str = ""
    resumed: int | None = None
    is_refused: bool = False

    def __call__(self, learners):
        folder = self.folders[learners.rank]
        own_disk.is_full = False
        disks = Disks.find(folder, learners)
        members = [[rank] for rank in range(learners.size)]
        try:
            result = search.for_job(folder, disks, self.say, self.may_average, members, self.step)
        except UserError as error:
            self.said, self.is_refused = str(error), True
            return
        step, last_good, lineage = 0, None, learners.broadcast(Lineage.new())
        if result:
            found = result.manifest
            with going_back.setting_aside(folder, result, disks):
                pass
            step, last_good, lineage = found.step, found.folder, found.lineage
            if result.fits(members):
                assert checkpoint.read(found, learners.rank)["step"] == step
            else:
                assert self.may_average
                assert checkpoint.load_mean(result, learners)["step"] == step
                lineage = learners.broadcast(Lineage.new(lineage.run))
        self.resumed = step
        for save in range(self.saves):
            own_disk.is_full = save >= self.full.get(folder, self.saves)
            own_disk.dies = folder == self.dies_last and save == self.saves - 1
            step += 10
            state = {"step": torch.tensor(float(step))}
            with suppress(CheckpointError):  # a run trains on
                planned = Manifest(folder_of(folder, step), step, learners.size, lineage=lineage)
                checkpoint.save(planned, state, disks, keep=self.keep, last_good=last_good)
                last_good = planned.folder
            assert own_disk.is_full or held(folder) >= step, "another disk's failure must not cost this one its part"
            learners.barrier()

    def say(self, line):
        self.said += line


def held(folder):
    return max((int(path.parent.name[5:]) for path in folder.glob("step-*/learner-*.pt")), default=0)


def contents(folders):
    return {path: path.read_bytes() for folder in folders for path in folder.glob("step-*/*")}


def play(seed, top, seen):
    chance = random.Random(seed)
    names = ["host1", "host2", "host3"][: chance.choice([2, 2, 3])]
    ranks_per_host, keep = chance.choice([1, 2]), chance.choice([1, 2, 3])
    new_folders = (top / f"disk{number}" for number in count())
    folder_of = {name: next(new_folders) for name in names}
    for _ in range(STARTS):
        event = chance.choice(["none", "none", "outage", "outage", "replaced", "reordered"])
        present = list(names)
        if event == "outage":
            present.remove(chance.choice(names))
        elif event == "replaced":  # by a host of the same name
            folder_of[chance.choice(names)] = next(new_folders)
        elif event == "reordered":
            present.reverse()
        hosts = [name for name in present for _ in range(ranks_per_host)]
        folders = [folder_of[name] for name in hosts]
        full = {chance.choice(folders): chance.randrange(3)} if chance.random() < 0.25 else {}
        kill = (chance.randrange(len(hosts)), chance.randrange(10, 60)) if chance.random() < 0.4 else None
        dies_last = chance.choice(folders) if chance.random() < 0.3 else None
        for may_average in (False, True):  # the user follows the advice
            start = Start(folders, may_average, keep, chance.randrange(1, 5), full, dies_last)
            check(start, hosts, kill, seen)
            if not start.is_refused:
                break
        if start.is_refused:  # hosts that have never met have begun two runs
            assert "different runs" in start.said
            seen["two runs"] += 1
            return


def check(start, hosts, kill, seen):
    steps = dict(zip(hosts, map(held, start.folders), strict=True))
    newest = max(steps.values())
    before = contents(start.folders)
    run_job(hosts, start, kill)
    if start.resumed is None:
        assert contents(start.folders) == before, "a command that trains nothing changes nothing"
    if start.is_refused:
        seen["refused"] += 1
        if len(steps) > 1:
            assert all(f"{host} has step {step}" in start.said for host, step in steps.items() if step), start.said
        assert "--resume-average" in start.said
    elif start.resumed is not None and start.resumed != newest:
        seen["repeated a save"] += 1
        assert (start.resumed, start.may_average) == (newest - 10, False)
        assert f"step-{newest:08d} is skipped" in start.said
    elif start.resumed:
        seen["on another disk" if steps[hosts[0]] < newest else "resumed"] += 1
    assert max(map(held, start.folders)) >= newest, "the newest work must stay until there is newer"


def test_no_start_loses_a_step_that_a_disk_holds(tmp_path, soak):
    seen = Counter()
    for seed in range(200 if soak else 20):
        print("seed", seed)
        play(seed, tmp_path / str(seed), seen)
    assert seen.keys() >= {"refused", "repeated a save", "on another disk", "resumed"}, seen


def test_a_host_that_was_away_does_not_undo_going_back(tmp_path):
    def resume(hosts, saves, step=None):
        start = Start([tmp_path / host for host in hosts], True, keep=0, saves=saves, full={}, step=step)
        run_job(hosts, start)
        return start.resumed

    resume(["host1", "host2"], saves=4)
    assert resume(["host1"], saves=1, step=10) == 10
    assert resume(["host1", "host2"], saves=1, step=10) == 20
    assert resume(["host2"], saves=0) == 30
    for host in ("host1", "host2"):
        assert list(map(step_of, folders(tmp_path / host / "abandoned-1"))) == [40, 30, 20]


def test_a_part_is_not_given_up_for_a_checkpoint_of_other_hosts_of_the_same_names(tmp_path):
    first, second, replacement = (tmp_path / name for name in "abc")
    for other, may_average in ((second, False), (replacement, True), (second, False)):
        start = Start([first, other], may_average, keep=3, saves=1, full={})
        run_job(["host1", "host2"], start)
    assert start.is_refused
    assert start.said.startswith("host1 has step 20, host2 has step 10.")


def test_a_run_of_format_22_resumes_after_a_kill_in_a_save_and_after_an_outage(tmp_path):
    def resume(hosts, **keys):
        start = Start([tmp_path / host for host in hosts], keep=2, full={}, **keys)
        run_job(hosts, start)
        return start.resumed

    resume(["host1", "host2"], may_average=False, saves=2, dies_last=tmp_path / "host2")
    for path in tmp_path.glob("*/step-*/manifest.json"):
        keys = json.loads(path.read_text()) | {"format": 22}
        del keys["lineage"], keys["unsaved"]
        path.write_text(json.dumps(keys))
    assert resume(["host1", "host2"], may_average=False, saves=0) == 10
    assert resume(["host2"], may_average=True, saves=3) == 10
    assert resume(["host1", "host2"], may_average=True, saves=0) == 40


def test_a_folder_is_proved_and_left_as_it_was(tmp_path):
    def prove(learners):
        folder = tmp_path / learners.hosts[learners.rank]
        proof.prove(folder, Disks.find(folder, learners))

    run_job(["host1", "host2", "host2"], prove)
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["host1", "host2"]


def test_a_shared_folder_in_which_a_host_does_not_see_new_folders_is_refused(tmp_path):
    def prove(learners):
        (folder := tmp_path / learners.hosts[learners.rank]).mkdir()
        proof.prove(folder, Disks.shared(learners))

    with pytest.raises(MachineError, match=r"checkpoints do not work in .*on host2: cannot write.*mounted bucket"):
        run_job(["host1", "host2"], prove)
    assert not any(tmp_path.glob("*/*"))


def test_only_a_network_file_system_is_given_time_to_show_a_file(tmp_path, monkeypatch):
    def find(learners):
        return Disks.find(tmp_path / "my disk" / learners.hosts[learners.rank], learners).keeper_of

    waits = []
    monkeypatch.setattr(disks_module, "CACHE_SECONDS", 0.05)
    monkeypatch.setattr(disks_module, "time", mock.Mock(wraps=time, sleep=waits.append))  # other threads sleep too
    monkeypatch.setattr(mounts, "MOUNTS", tmp_path / "mounts")
    for kind, must_wait in (("ext4", False), ("nfs4", True)):
        mounts.MOUNTS.write_text(f"server:/ / nfs rw 0 0\nsource {tmp_path}/my\\040disk {kind} rw 0 0\n")
        assert run_job(["host1", "host2", "host2"], find) == [(0, 1, 1)] * 3
        assert bool(waits) == must_wait


@pytest.mark.parametrize(
    ("variable", "kind", "warns"), [("SLURM_JOB_ID", "xfs", 1), ("SLURM_JOB_ID", "lustre", 0), ("X", "xfs", 0)]
)
def test_a_scheduled_job_is_warned_of_the_disks_of_its_nodes(tmp_path, monkeypatch, caplog, variable, kind, warns):
    monkeypatch.setattr(mounts, "MOUNTS", tmp_path / "mounts")
    mounts.MOUNTS.write_text(f"source / {kind} rw 0 0\n")
    for name in disks_module.SCHEDULER_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv(variable, "7")
    run_job(["node1", "node2"], lambda learners: warn_if_lost_at_requeue(tmp_path, learners))
    assert len(re.findall("on the own disk of node1, node2", caplog.text)) == warns


def test_a_file_that_is_replaced_while_it_is_sent_arrives_as_it_was(tmp_path, monkeypatch):
    def send(learners):
        received = b""
        for piece in disks_module.broadcast_file(path, 0, learners):
            received += piece
            if learners.rank == 0:
                files.write_whole(path, b"new")
        return received

    monkeypatch.setattr(disks_module, "PIECE_BYTES", 4)
    (path := tmp_path / "best.pt").write_bytes(b"the first model")
    assert run_job(["host1", "host2"], send) == [b"the first model"] * 2


def test_an_error_names_its_hosts_unless_all_have_it():
    def fail(learners, ranks):
        def work():
            if learners.rank in ranks:
                raise MachineError("no data")

        with pytest.raises(MachineError) as raised:
            learners.all_or_none(work, "a test")
        return str(raised.value)

    hosts = ["host1", "host1", "host2", "host3"]
    assert run_job(hosts, lambda learners: fail(learners, {2, 3})) == ["on host2, host3: no data"] * 4
    assert run_job(hosts, lambda learners: fail(learners, {0, 2, 3})) == ["no data"] * 4
