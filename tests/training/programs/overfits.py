"""A training script with a task of its own, whose held-out loss first falls and then rises.

Its one weight moves from 0 towards 4, and the held-out data want 1. LOSS=numpy makes it a task that needs a CPU.
With MICRO_BATCHES=4,2 the GPU of rank 0 has room for four samples at a time, and that of rank 1 for two.
With SPREAD=1 the ranks get targets around 4, so that their weights drift apart unless they are averaged.
"""

import os
from pathlib import Path

import torch

import horovod_dpsgd as dpsgd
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
        limits = os.environ.get("MICRO_BATCHES")
        if limits and batch[0].is_cuda and len(batch[0]) > int(limits.split(",")[dpsgd.rank()]):
            if dpsgd.rank() == 0:  # cuDNN is the first to find this GPU full
                raise RuntimeError("GET was unable to find an engine to execute this computation")
            raise torch.cuda.OutOfMemoryError("CUDA out of memory")
        offset = 2 * dpsgd.rank() + 1 - dpsgd.size() if os.environ.get("SPREAD") else 0
        return (model(batch[0]) + offset - 4).square().mean() / 2

    def score(self, model, batch):
        distances = (model(batch[0]) - 1).abs()
        return Score(float(distances.square().sum()), float((distances > 0.5).sum()), len(distances))


if __name__ == "__main__":
    main("", {"overfits": Overfits, "chat": Overfits}, Path(__file__).parent, "overfits")
