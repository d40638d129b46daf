"""A training script whose task and network remember each pass.

The network has WIDTH x WIDTH weights, and `topology: auto` makes each host one learner however few these are.
FITS=N,N,... replaces the outcomes of the link's measurements, which depend on timing. The last one repeats.
RANKS_PER_HOST divides the ranks of one torchrun among hosts. With AS_BUILT_IN the task passes for one of the project's
own. With WRITES_WEIGHTS it leaves the ranks of a learner unequal.
"""

import itertools
import os
from pathlib import Path

import torch
from torch import nn

from horovod_dpsgd.algorithms.traffic import auto_topology, link_fit
from horovod_dpsgd.training import Score, Task, link_choice, main

WIDTH = int(os.environ.get("WIDTH", 200))
CALLS = itertools.count(1)  # state that no run could restore


class Network(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH), nn.Dropout(), nn.Linear(WIDTH, 2))
        self.register_buffer("center", torch.zeros(WIDTH))
        self.register_buffer("passes", torch.zeros(()))

    def forward(self, x):
        if self.training:
            self.center.lerp_(x.mean(0), 0.5)
            self.passes += 1
        return super().forward(x - self.center) / (1 + self.passes)


class Counting(Task):
    samples, classes, data = 256, 2, "noise"
    chance_loss = 1e9

    def __init__(self, *_):
        self.inputs = torch.randn(self.samples, WIDTH)

    def make_model(self):
        return Network()

    def train_batches(self, indices):
        return ((self.inputs[chosen], chosen % 2) for chosen in indices)

    def shard_batches(self, part, shard, shards):
        return self.train_batches([torch.arange(shard, 32, shards)])

    def loss(self, model, batch):
        x = batch[0].mul_(2)
        if os.environ.get("TASK_REMEMBERS"):  # no checkpoint holds this
            x = x + 1 / next(CALLS)
        if os.environ.get("WRITES_WEIGHTS"):  # as Embedding(max_norm=...) does, to other rows on each rank
            next(model.parameters()).data[int(os.environ["RANK"])] *= 0.5
        return nn.functional.cross_entropy(model(x), batch[1])

    def score(self, model, batch):
        return Score.of(model(batch[0]), batch[1])


if __name__ == "__main__":
    auto_topology.MIN_WEIGHTS = 0
    if "RANKS_PER_HOST" in os.environ:
        os.environ["GROUP_RANK"] = str(int(os.environ["RANK"]) // int(os.environ["RANKS_PER_HOST"]))
    if "AS_BUILT_IN" in os.environ:
        Counting.__module__ = "benchmarks.cv.mnist_task"
    if "FITS" in os.environ:
        *first, last = map(float, os.environ["FITS"].split(","))
        outcomes = itertools.chain(first, itertools.repeat(last))
        link_fit.least_compression = lambda *_: next(outcomes)
        link_choice.REVIEWED_STEPS = (2, 3)
        link_choice.LONGEST_PAUSE = 0
    main("", {"counting": Counting}, Path(__file__).parent, "counting")
