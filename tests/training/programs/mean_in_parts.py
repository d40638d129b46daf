"""Every learner reads a part of a checkpoint. All get the same mean, which equals the mean that one reader computes.

usage: mean_in_parts.py CHECKPOINT
"""

import sys
from pathlib import Path

import torch

from horovod_dpsgd.training.storage import checkpoint
from tests.support import problems

learners = problems.start()
manifest = checkpoint.Manifest.read(Path(sys.argv[1]))
mean = checkpoint.load_mean(manifest, learners)
expected = checkpoint.mean_model(manifest)
assert list(mean["algorithm"]["model"]) == list(expected)
torch.testing.assert_close(mean["algorithm"]["model"], expected)
first = learners.broadcast(mean)
assert str(first) == str(mean)
assert all(torch.equal(first["algorithm"]["model"][name], value) for name, value in mean["algorithm"]["model"].items())
if learners.rank == 0:
    print("the same mean")
