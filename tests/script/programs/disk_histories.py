"""Random histories of a script with `checkpointing()`, on hosts that come and go: disk_histories.py FOLDER SEED...

A rank's working directory stands for its host's disk. Every step adds 1 to the weight, so the weight tells which step a
learner really has. After each event the files themselves say what the next start must find.
"""

import logging
import os
import random
import shutil
import sys
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

import pytest
import torch

import horovod_dpsgd as dpsgd
from horovod_dpsgd.errors import DataError, MachineError
from horovod_dpsgd.script.checkpoints import best_model, local_files
from horovod_dpsgd.script.checkpoints.folder import CheckpointFolder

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


def runs_on(disks):
    """Return the runs that have checkpoints there. No rank goes on, and changes them, before all have looked."""
    runs = {local_files.run_of(torch.load(path)) for disk in disks for path in steps_on(disk)}
    ranks.barrier()
    return runs


def contents(disks):
    return {path: path.read_bytes() for disk in disks for path in disk.rglob("*") if path.is_file()}


def train(disk, steps, is_local=False, is_killed=False, is_full=False, losses=(), **options):
    """Return the first step, and the message of a failed final save. Each step has one of the `losses`, if any."""
    os.chdir(disk)
    model = Versioned()
    optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), 1), model, local_checkpoints=is_local)
    optimizer.register_state(Versioned())
    faults = ExitStack()
    failure = ""
    try:
        with optimizer.checkpointing(FOLDER, every=2, **options):
            first = optimizer.steps_taken
            assert abs(model.weight.item() - first) < 1e-3, f"step {first} has the weight {model.weight.item()}"
            if is_full:
                faults.enter_context(mock.patch("torch.save", side_effect=OSError("No space left")))
            for step in range(steps):
                model.weight.grad = -torch.ones(1)
                optimizer.step()
                if losses:
                    with optimizer.averaged():
                        optimizer.keep_best("best.pt", losses[step] + ranks.rank - 1)
            if is_killed:  # so the disks stay as the last periodic save has left them
                optimizer._run.on_step.__self__._finish_writing()
                faults.enter_context(mock.patch.object(CheckpointFolder, "save", return_value=None))
    except MachineError as error:
        failure = str(error)
    finally:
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
        if len(runs_on(disks)) > 1:  # one began when all hosts of the other were away
            check_refused(own, disks)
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


def check_refused(own, disks):
    before = contents(disks)
    with pytest.raises(DataError, match="are of different runs"):
        train(own, 3)
    assert contents(disks) == before
    ranks.barrier()


def new_disks(name):
    disks = [top / f"{name}-{rank}" for rank in range(ranks.size)]
    disks[ranks.rank].mkdir()
    ranks.barrier()
    return disks


def check_deleting_and_other_runs():
    disks = new_disks("deleting")
    old = new_disks("old")
    train(old[ranks.rank], 9)
    train(disks[ranks.rank], 5)
    if ranks.rank == 0:
        shutil.rmtree(disks[0] / FOLDER)
    assert train(disks[ranks.rank], 1)[0] == 5
    mixed = [*disks[:2], old[2]]
    check_refused(mixed[ranks.rank], mixed)


def check_going_back():
    own = new_disks("back")[ranks.rank]
    spare = new_disks("spare")[ranks.rank]
    train(own, 7, keep=0)
    assert train(spare if ranks.rank == 2 else own, 1, resume_step=2)[0] == 2
    assert train(own, 1)[0] == 3, "the host that was away has undone it"
    assert train(own, 1, resume_step=2)[0] == 4, "a restart has gone back again"
    assert sorted(torch.load(path)["step"] for path in (own / FOLDER).glob("abandoned-1/*")) == [4, 6, 7]


def check_best_model():
    disks = new_disks("best")
    added = new_disks("added")[2]
    if ranks.rank == 2:
        torch.save({"loss": 0.0, "run": 1}, added / "best.pt")
    train(disks[min(ranks.rank, 1)], 4, losses=[3, 2, float("nan"), 4])
    with mock.patch.object(best_model, "PIECE_BYTES", 500):
        train([*disks[:2], added][ranks.rank], 1, losses=[2.5])
    for disk in (*disks[:2], added):
        best = torch.load(disk / "best.pt")
        assert (best["step"], best["loss"], best["model"]["weight"].item()) == pytest.approx((2, 2, 2))
    assert torch.load(added / "best-earlier-1.pt")["loss"] == 0


ranks = dpsgd.init()
top = Path(sys.argv[1]).absolute()
said = []
handler = logging.Handler()
handler.emit = lambda record: said.append(record.getMessage())
logging.getLogger("horovod_dpsgd.script.checkpoints").addHandler(handler)
for seed in map(int, sys.argv[2:]):
    check_history(seed)
check_hosts_without_the_folder()
check_deleting_and_other_runs()
check_going_back()
check_best_model()
