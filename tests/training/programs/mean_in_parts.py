"""Every learner reads a part of a checkpoint. All get the same mean, which equals the mean that one reader computes.

usage: mean_in_parts.py CHECKPOINT
"""

import sys
from dataclasses import replace
from pathlib import Path

import torch

from horovod_dpsgd.training.storage.checkpoints import checkpoint
from horovod_dpsgd.training.storage.checkpoints.manifest import Manifest
from horovod_dpsgd.training.storage.checkpoints.search import Found
from tests.support import problems

learners = problems.start()
manifest = Manifest.read(Path(sys.argv[1]))
mean = checkpoint.load_mean(Found(manifest), learners)
expected = checkpoint.mean_model(manifest)
assert list(mean["algorithm"]["model"]) == list(expected)
torch.testing.assert_close(mean["algorithm"]["model"], expected)
first = learners.broadcast(mean)
assert str(first) == str(mean)
assert all(torch.equal(first["algorithm"]["model"][name], value) for name, value in mean["algorithm"]["model"].items())
# The ranks of a learner may have saved different buffers
of_one_learner = replace(manifest, members=[list(range(manifest.world_size))])
on_each_host = checkpoint.load_mean(Found(of_one_learner), learners, on_each_host=True)
torch.testing.assert_close(on_each_host["algorithm"]["model"], expected)
if learners.rank == 0:
    print("the same mean")
