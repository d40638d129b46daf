"""Two learners of two ranks share no folder, and lose, swap and reuse disks: separate_disks.py FOLDER.

A rank's working directory stands for its host's disk.
"""

import contextlib
import errno
import io
import json
import os
import shutil
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.job import disks
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.system.checkpoint_files import write_state
from horovod_dpsgd.training import Score, Task, main
from horovod_dpsgd.training.startup import cli
from horovod_dpsgd.training.storage import best_model
from horovod_dpsgd.training.storage.checkpoints import checkpoint
from horovod_dpsgd.training.storage.checkpoints.manifest import file_name, folders, step_of
from horovod_dpsgd.training.storage.export import saved_model

RECIPE = """{task: sines, model: mlp, optimizer: adamw, lr: 0.01, batch_size: 16, topology: matching, compression: 16,
             ranks_per_learner: 2, checkpoint_every: 2, keep: 2, eval_own: false, device: cpu, max_steps: 6}"""


class Sines(Task):
    data, samples, class_names = "sines", 256, ("first", "second")

    def __init__(self, *_):
        self.x = torch.randn(256, 2)

    def make_model(self):
        layers = torch.nn.Linear(2, 256), torch.nn.BatchNorm1d(256), torch.nn.Dropout(), torch.nn.Linear(256, 256)
        return torch.nn.Sequential(*layers, torch.nn.Linear(256, 2))

    def train_batches(self, indices):
        return ((self.x[chosen],) for chosen in indices)

    def shard_batches(self, part, shard, shards):
        yield (self.x[shard:16:shards],)

    def loss(self, model, batch):
        return (model(batch[0]) - batch[0].sin()).square().mean()

    def score(self, model, batch):
        return Score(float(self.loss(model, batch)) * len(batch[0]), None, len(batch[0]))


def train(run, options="", on=("a", "b")):
    """Return what the ranks have said. `on` are the disks of the two learners."""
    disk = top / on[ranks.rank // 2]
    disk.mkdir(exist_ok=True)
    os.chdir(disk)
    sys.argv[1:] = ["--output", run, *options.split()]
    ranks.barrier()
    with contextlib.redirect_stderr(io.StringIO()) as said, contextlib.redirect_stdout(said):
        main("", {"sines": Sines}, top, "sines")
    return "".join(ranks.gather(said.getvalue()))


def refused(pattern, *arguments, **keys):
    with pytest.raises(UserError, match=pattern):
        train(*arguments, **keys)


def once(function, *paths):
    ranks.barrier()
    if ranks.rank == 0:
        function(*(top / path for path in paths))
    ranks.barrier()


def copy(run, name):
    for disk in "ab":
        once(shutil.copytree, f"{disk}/{run}", f"{disk}/{name}")


def heldout(path):
    return json.loads((top / path / "result.json").read_text())["heldout"]


def weights(*places, step=None):
    return saved_model.load([top / place for place in places], step).weights


def files(run):
    """Return the run's files on both disks. Other ranks wait, or they might begin to change them."""
    ranks.barrier()
    found = {path: path.read_bytes() for path in top.glob(f"[ab]/{run}/**/*") if path.is_file()}
    ranks.barrier()
    return found


def logged_steps(path):
    lines = map(json.loads, (top / path / "metrics.jsonl").read_text().splitlines())
    return [line["step"] for line in lines if "train_loss" in line]


def without_room(path, state):
    if "algorithm" in state:
        raise OSError(errno.ENOSPC, "No space left on device")
    write_state(path, state)


def raise_error(_ranks, error, _status=2):
    raise UserError(error)


disks.CACHE_SECONDS, cli.refuse = 0, raise_error
top, ranks = Path(sys.argv[1]), connect()
once(lambda path: path.write_text(RECIPE), "sines.yaml")

# Each disk has its own learner, once, and the run equals one in a shared folder
train("run", on=("shared", "shared"))
assert "each host keeps its own checkpoints" in train("run")
assert heldout("a/run") == heldout("shared/run")
assert heldout("b/run") == heldout("shared/run")
for disk, (first, second) in {"a": (0, 1), "b": (2, 3)}.items():
    assert list(map(step_of, folders(top / disk / "run/checkpoints"))) == [6, 4]
    sizes = {path.name: path.stat().st_size for path in (top / disk / "run/checkpoints/step-00000006").glob("learner*")}
    assert sizes.keys() == {file_name(first), file_name(second)}
    assert sizes[file_name(first)] > 3 * 4 * 256**2 > 6 * sizes[file_name(second)]

# Each disk has the final mean and the best model. Before the end it takes both
torch.testing.assert_close(weights("a/run"), weights("shared/run"), atol=2e-3, rtol=0)
for other in (weights("b/run"), weights("a/run/best.pt"), weights("b/run/best.pt")):
    torch.testing.assert_close(other, weights("a/run"), atol=0, rtol=0)
torch.testing.assert_close(weights("a/run", "b/run", step=4), weights("shared/run", step=4), atol=0, rtol=0)
with contextlib.redirect_stderr(io.StringIO()) as warning:
    assert "2 of the 4 ranks" in saved_model.load([top / "a/run"], 4).origin
assert "only 2 of 4 ranks" in warning.getvalue()
with pytest.raises(UserError, match="lacks the files of 2 of its 4 ranks"):  # as export asks
    saved_model.load([top / "a/run"], 4, may_be_partial=False)

# A resume takes the newest step that both have, and is exact
train("parts", "--max-steps 4")
for name in ("damaged", "second-gone", "first-gone", "swapped", "one-disk", "outage", "full"):
    copy("parts", name)
once(shutil.rmtree, "b/parts/checkpoints/step-00000004")
once(lambda path: path.write_bytes(b""), "b/damaged/checkpoints/step-00000004/learner-003.pt")
for name in ("parts", "damaged"):
    assert "resuming after step 2" in train(name, "--resume --max-steps 6")
    assert heldout(f"a/{name}") == heldout("shared/run")

# Deleting on one disk does not go back. A step does, once, and keeps the later work
train("back", "--set keep=3")
once(shutil.rmtree, "a/back/checkpoints/step-00000006")
assert "resuming after step 6" in train("back", "--resume --resume-average --max-steps 7 --set keep=0")
before = files("back")
refused("no intact checkpoint of step 3", "back", "--resume --resume-step 3")
assert files("back") == before
assert "resuming after step 2" in train("back", "--resume --resume-step 2 --max-steps 6")
assert heldout("a/back") == heldout("shared/run")
assert logged_steps("a/back") == [2, 4, 6]
assert logged_steps("b/back/checkpoints/abandoned-1") == [2, 4, 6, 7]
assert list(map(step_of, folders(top / "b/back/checkpoints/abandoned-1"))) == [7, 6, 4]
assert "resuming after step 6" in train("back", "--resume --resume-step 2 --max-steps 7")

# A command that trains nothing changes nothing, also if the run has no checkpoint
no_checkpoints = "--resume auto --set checkpoint_every=0 --set checkpoint_at_end=false --set eval_every=2"
train("only-best", no_checkpoints)
for name, options in (("parts", "--resume auto"), ("only-best", no_checkpoints)):
    before = files(name)
    assert "has already ended" in train(name, options)
    assert files(name) == before

# A missing folder changes nothing on the other disk, also if the run has no checkpoint
once(shutil.rmtree, "a/only-best")
best = (top / "b/only-best/best.pt").read_bytes()
assert "has already ended" in train("only-best", no_checkpoints)
refused("only-best already holds a run", "only-best")
assert (top / "b/only-best/best.pt").read_bytes() == best

# A deleted result is made anew
once(Path.unlink, "a/parts/result.json")
train("parts", "--resume")
assert heldout("a/parts") == heldout("shared/run")

# A lost disk is never taken for a new run, and the other's learner can carry on
for name, lost, left in (("second-gone", "b", "a"), ("first-gone", "a", "b")):
    once(shutil.rmtree, f"{lost}/{name}")
    refused("--resume-average resumes after step 4 from the mean of the other 2 of its 4", name, "--resume auto")
    with mock.patch.object(best_model.BestModel, "would_save", return_value=False):
        assert "after step 4, from the mean model of 2 ranks" in train(name, "--resume --resume-average --max-steps 6")
    assert (top / lost / name / "best.pt").read_bytes() == (top / left / name / "best.pt").read_bytes()
    assert logged_steps(f"{lost}/{name}") == [2, 4, 6]
    assert json.loads((top / lost / name / "export/classes.json").read_text()) == ["first", "second"]
    assert "resuming after step 6" in train(name, "--resume --max-steps 7")
refused("is incomplete", "one-disk", "--resume --max-steps 6", on=("a", "a"))

# The second disk has gone on without the first, so far that they have no checkpoint in common
train("outage", "--resume --resume-average --max-steps 10", on=("b", "b"))
before = files("outage")
refused("has step 4, .* has step 10. .*step-00000010 .* --resume-average", "outage", "--resume auto --max-steps 12")
assert "has already ended, after 10 steps" in train("outage", "--resume auto --resume-average")
assert files("outage") == before
assert "resuming after step 10" in train("outage", "--resume auto --resume-average --max-steps 12")
assert logged_steps("a/outage") == logged_steps("b/outage") == [2, 4, 6, 8, 10, 12]

# A disk without room for a checkpoint costs the other nothing, and both get the model
with mock.patch.object(checkpoint, "write_state", without_room if ranks.rank > 1 else checkpoint.write_state):
    refused("the last checkpoint is not saved: .*No space", "full", "--resume --max-steps 10")
assert list(map(step_of, folders(top / "a/full/checkpoints"))) == [10, 8, 4]
assert saved_model.load([top / "b/full"]).step == 10
torch.testing.assert_close(weights("a/full"), weights("b/full", "a/full"), atol=0, rtol=0)
refused("--resume-average resumes after step 10", "full", "--resume --max-steps 12")
assert "after step 10, from the mean model of 2 ranks" in train("full", "--resume --resume-average --max-steps 12")

# Hosts in another order have all files, but not their own
refused("has no file of rank 0 on .* earlier order", "swapped", "--resume --max-steps 6", on=("b", "a"))
assert "from the mean model of 4 ranks" in train("swapped", "--resume --resume-average --max-steps 6", on=("b", "a"))

# Another run on the second disk is left alone
once(shutil.copytree, "shared/run", "b/taken")
refused("taken already holds a run", "taken")
once(shutil.rmtree, "a/taken")
once(shutil.copytree, "a/run", "a/taken")
refused("are of different runs", "taken", "--resume --resume-average --max-steps 8")
once(shutil.rmtree, "a/taken")
refused("with the run that .* has in taken: .*lr", "taken", "--resume auto --lr 0.5")
