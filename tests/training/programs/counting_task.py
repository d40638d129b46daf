"""A training script whose task and network remember each pass, in all the usual ways.

The network has a million weights, so `topology: auto` makes each host one learner. FITS=N replaces the outcome of the
link's measurement, which depends on timing. RANKS_PER_HOST divides the ranks of one torchrun among hosts.
"""

import os
from pathlib import Path

import numpy as np
import torch
from torch import nn

from horovod_dpsgd.algorithms import link_fit
from horovod_dpsgd.training import Score, Task, main


class Network(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(1000, 1000), nn.BatchNorm1d(1000), nn.Dropout(), nn.Linear(1000, 2))
        self.center = nn.Parameter(torch.zeros(1000), requires_grad=False)
        self.register_buffer("passes", torch.zeros(()))

    def forward(self, x):
        if self.training:
            self.center.data.lerp_(x.mean(0), 0.5)
            self.passes = self.passes + 1
        return super().forward(x - self.center) / (1 + self.passes)


class Counting(Task):
    samples, classes, data = 256, 2, "noise"
    chance_loss = 1e9

    def __init__(self, *_):
        self.inputs = torch.randn(self.samples, 1000)
        self.calls = 0
        self.shift = torch.zeros(1000)
        self.generator = torch.Generator()
        self.cache = torch.zeros(5)
        self.a_set, self.a_dict, self.a_list, self.a_mask = set(), {}, [], np.zeros(1)

    def cached(self):
        """Fills each element once, and notes that in another way for each."""
        notes = self.a_set, self.a_dict, self.a_list, self.a_mask[0], hasattr(self, "is_filled")
        self.cache += torch.tensor([not note for note in notes])
        self.a_set.add(0)
        self.a_list.append(0)
        self.a_dict[0] = self.a_mask[0] = self.is_filled = True
        return self.cache

    def make_model(self):
        return Network()

    def train_batches(self, indices):
        return ((self.inputs[chosen], chosen % 2) for chosen in indices)

    def shard_batches(self, part, shard, shards):
        return self.train_batches([torch.arange(shard, 32, shards)])

    def loss(self, model, batch):
        self.calls += 1
        x = batch[0].mul_(2)
        if os.environ.get("TASK_REMEMBERS"):  # no checkpoint holds this
            x = x + torch.randn(x.shape, generator=self.generator).to(x) / self.calls + self.shift.add_(0.1).to(x)
            assert self.cached().tolist() == [1] * 5
        return nn.functional.cross_entropy(model(x), batch[1])

    def score(self, model, batch):
        return Score.of(model(batch[0]), batch[1])


if __name__ == "__main__":
    if "RANKS_PER_HOST" in os.environ:
        os.environ["GROUP_RANK"] = str(int(os.environ["RANK"]) // int(os.environ["RANKS_PER_HOST"]))
    if "FITS" in os.environ:
        link_fit.least_compression = lambda *_: float(os.environ["FITS"])
    main("", {"counting": Counting}, Path(__file__).parent, "counting")
