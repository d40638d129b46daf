"""A training script with a task of its own, whose held-out loss first falls and then rises.

Its one weight moves from 0 towards 4, and the held-out data want 1. LOSS=numpy makes it a task that needs a CPU.
"""

import os
from pathlib import Path

import torch

from horovod_dpsgd.training import Score, Task, main


class Overfits(Task):
    samples, classes, data = 4096, 2, "constants"
    chance_loss = 1e9

    def __init__(self, *_):
        pass

    def make_model(self):
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        return model

    def train_batches(self, indices):
        return ((torch.ones(len(chosen), 1),) for chosen in indices)

    def shard_batches(self, part, shard, shards):
        yield (torch.ones(12, 1)[shard::shards],)

    def loss(self, model, batch):
        if os.environ.get("LOSS") == "numpy":
            batch[0].numpy()
        return (model(batch[0]) - 4).square().mean() / 2

    def score(self, model, batch):
        distances = (model(batch[0]) - 1).abs()
        return Score(float(distances.square().sum()), float((distances > 0.5).sum()), len(distances))


if __name__ == "__main__":
    main("", {"overfits": Overfits}, Path(__file__).parent, "overfits")
