"""The training loop, with two GPUs as one learner: prints the order of the gradients and all-reduces in its last step.

The first layers are awkward: unused, used by one rank, or used twice under reentrant checkpointing.
"""

from pathlib import Path

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import horovod_dpsgd as dpsgd
from horovod_dpsgd.algorithms.learner import overlap
from horovod_dpsgd.job.groups.nccl import NcclGroup
from horovod_dpsgd.training import Score, Task, main

LAYERS = "unused", "of_one_rank", "first", "twice", "last"
overlap.BUCKET_BYTES = 4 * 8 * 8  # one layer
calls = []


def all_reduce(*arguments, call=NcclGroup.all_reduce):
    calls.append("all-reduce")
    return call(*arguments)


class Layers(Task):
    samples, data = 64, "noise"

    def __init__(self, *_):
        self.inputs = torch.randn(self.samples, 8)

    def make_model(self):
        return nn.ModuleDict({name: nn.Linear(8, 8, bias=False) for name in LAYERS})

    def train_batches(self, indices):
        return ((self.inputs[chosen],) for chosen in indices)

    def shard_batches(self, part, shard, shards):
        yield (self.inputs[shard::shards],)

    def loss(self, model, batch):
        calls.clear()
        x = model.of_one_rank(batch[0]) if dpsgd.rank() == 1 else batch[0]
        for name in ("first", "twice", "twice", "last"):
            x = checkpoint(model[name], x, use_reentrant=True) if name == "twice" else model[name](x)
            x.register_hook(lambda _, name=name: calls.append(name))
        return (x - 1).square().mean()

    def score(self, model, batch):
        return Score(float(sum(layer(batch[0]).square().sum() for layer in model.values())), None, len(batch[0]))


NcclGroup.all_reduce = all_reduce
main("", {"overfits": Layers}, Path(__file__).parents[3] / "training/programs", "overfits")
if dpsgd.rank() == 0:
    print("order:", *calls)
