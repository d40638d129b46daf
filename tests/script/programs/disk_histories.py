"""Random histories of a script with `checkpointing()`, on hosts that come and go: disk_histories.py FOLDER SEED...

A rank's working directory stands for its host's disk. Every step adds 1 to the weight, so the weight tells which step a
learner really has. After each event the files themselves say what the next start must find.
"""

import logging
import os
import random
import shutil
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

import torch

import horovod_dpsgd as dpsgd
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.script.checkpoints.folder import CheckpointFolder
from tests.support.attributes import has_attributes

STARTS = 8
FOLDER = Path("runs/job")


class Versioned(torch.nn.Module):
    """Like MNASNet, it needs the `_metadata` of a state dict."""

    _version = 3

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def _load_from_state_dict(self, state, prefix, metadata, *arguments):
        assert metadata.get("version") == 3
        super()._load_from_state_dict(state, prefix, metadata, *arguments)


def steps_on(disk):
    """Return the step of each checkpoint that is intact."""
    return {path: torch.load(path)["step"] for path in (disk / FOLDER).glob("*.pt") if path.stat().st_size}


def newest_on(*disks):
    return max((step for disk in disks for step in steps_on(disk).values()), default=0)


def contents(disks):
    return {path: path.read_bytes() for disk in disks for path in disk.rglob("*") if path.is_file()}


def train(disk, steps, is_local, is_killed, is_full):
    """Return the first step, and the message of a failed final save."""
    os.chdir(disk)
    model = Versioned()
    optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), 1), model, local_checkpoints=is_local)
    optimizer.register_state(Versioned())
    faults = ExitStack()
    failure = ""
    try:
        with optimizer.checkpointing(FOLDER, every=2):
            first = optimizer.steps_taken
            assert abs(model.weight.item() - first) < 1e-3, f"step {first} has the weight {model.weight.item()}"
            if is_full:
                faults.enter_context(mock.patch("torch.save", side_effect=OSError("No space left")))
            for _ in range(steps):
                model.weight.grad = -torch.ones(1)
                optimizer.step()
            if is_killed:  # so the disks stay as the last periodic save has left them
                optimizer._run.on_step.__self__._finish_writing()
                faults.enter_context(mock.patch.object(CheckpointFolder, "save", return_value=None))
    except MachineError as error:
        failure = str(error)
    faults.close()
    optimizer.close()
    ranks.barrier()
    return first, failure


def change_hosts(chance, disks, away, new):
    """Let something happen between two starts."""
    event = chance.choice(["nothing", "outage", "outage", "return", "return", "reorder", "share", "damage"])
    rank = chance.randrange(ranks.size)
    if event == "outage":  # or a replacement, if it never returns
        away.append(disks[rank])
        disks[rank] = new
    elif event == "return" and away:
        away.append(disks[rank])
        disks[rank] = away.pop(chance.randrange(len(away) - 1))
    elif event == "reorder":
        chance.shuffle(disks)
    elif event == "share":
        away.append(disks[rank])
        disks[rank] = disks[rank - 1]
    elif event == "damage" and ranks.rank == 0 and newest_on(*set(disks) - {disks[rank]}):
        for path in steps_on(disks[rank]):
            path.write_bytes(b"")
    return event


def check_history(seed):
    chance = random.Random(seed)
    is_local = bool(seed % 2)
    disks = [top / f"{seed}-first-{rank}" for rank in range(ranks.size)]
    away = []
    for start in range(STARTS):
        event = change_hosts(chance, disks, away, top / f"{seed}-new-{start}")
        own = disks[ranks.rank]
        own.mkdir(exist_ok=True)
        steps = chance.choice([0, 1, 3, 4, 5])
        is_killed = chance.random() < 0.5
        full = chance.choice(disks) if chance.random() < 0.25 else None
        where = f"seed {seed}, start {start}, after {event}"

        ranks.barrier()
        newest = newest_on(*disks)
        held = {disk: newest_on(disk) for disk in disks}
        before = contents(disks)
        has_mean = any(
            step == newest and "learner" not in path.name for disk in disks for path, step in steps_on(disk).items()
        )
        said.clear()
        ranks.barrier()
        if not newest and any(path.suffix == ".pt" for path in before):  # all are damaged: no start is allowed
            return
        first, failure = train(own, steps, is_local, is_killed, is_full=own == full)

        assert first == newest, f"{where}: began at step {first}, but a disk has step {newest}"
        assert all(newest_on(disk) >= held[disk] for disk in disks), f"{where}: a disk has lost its newest step"
        if ranks.rank == 0 and min(held.values()) < newest:
            assert any(f"step {newest} on the disk of" in line for line in said), f"{where}: {said}"
        if has_mean and not steps:
            assert contents(disks) == before or not all(before.values()), f"{where}: nothing was trained"
        elif not is_killed:
            assert ("No space left" in failure) == (full is not None), f"{where}: {failure}"
            for disk in set(disks) - {full}:
                check_final(disk, first + steps, where)
        ranks.barrier()


def check_final(disk, step, where):
    names = [path.name for path in (disk / FOLDER).iterdir() if path.suffix != ".damaged"]
    assert names and all(name.startswith("checkpoint-") for name in names), f"{where}: {disk} has {names}"
    model = Versioned()
    model.load_state_dict(torch.load(disk / FOLDER / max(names))["model"])
    assert abs(model.weight.item() - step) < 1e-3, f"{where}: {disk} lacks the final mean"


def check_hosts_without_the_folder():
    disk = top / f"without-{ranks.rank}"
    disk.mkdir()
    if ranks.rank == 1:
        (disk / "runs").touch()  # so the folder cannot be created, even by root
    said.clear()
    assert [train(disk, 3, False, False, False) for _ in range(2)] == [(0, ""), (3, "")]
    assert newest_on(disk) == (0 if ranks.rank == 1 else 6)
    assert ranks.rank or sum("Only the other disks" in line for line in said) == len(said) == 2, said


def check_deleting() -> None:
    """A mean that is deleted from the first disk stays deleted. What is lost with that disk, or damaged, is resumed."""
    disk = top / f"deleting-{ranks.rank}"
    disk.mkdir()

    def first_step_after(change: Callable[[], object], steps: int, is_local: bool = False) -> int:
        if ranks.rank == 0:
            change()
        ranks.barrier()
        return train(disk, steps, is_local, is_killed=is_local, is_full=False)[0]

    def delete_folder() -> None:
        shutil.rmtree(disk / FOLDER)

    def replace_disk() -> None:
        shutil.rmtree(disk)
        disk.mkdir()

    def newest() -> Path:
        return max(steps_on(disk), key=steps_on(disk).get)

    train(disk, 7, is_local=True, is_killed=False, is_full=False)
    assert first_step_after(delete_folder, 5) == 0
    assert any(disk.rglob("*.discarded")) == (ranks.rank > 0)
    assert first_step_after(lambda: newest().write_bytes(b""), 0) == 5
    assert first_step_after(lambda: None, 0) == 5
    assert first_step_after(delete_folder, 5) == 0
    assert first_step_after(lambda: newest().unlink(), 0) == 4
    assert first_step_after(lambda: shutil.rmtree(disk / FOLDER.parent), 5) == 0
    assert first_step_after(replace_disk, 4, is_local=True) == 5
    assert first_step_after(delete_folder, 0, is_local=True) == 8  # the other learners' files are no copies


ranks = dpsgd.init()
top = Path(sys.argv[1]).absolute()
said = []
handler = logging.Handler()
handler.emit = lambda record: said.append(record.getMessage())
logging.getLogger("horovod_dpsgd.script.checkpoints").addHandler(handler)
for seed in map(int, sys.argv[2:]):
    check_history(seed)
check_hosts_without_the_folder()
if has_attributes(top):
    check_deleting()
