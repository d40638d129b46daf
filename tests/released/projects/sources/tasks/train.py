"""Tasks on a table of numbers, each with another habit of its author."""

from pathlib import Path

import torch
from horovod_dpsgd.training import Score, Task, main
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

ROWS = torch.arange(7500.0).view(2500, 3).sin()
torch.manual_seed(3)


def errors(model, rows):
    return (model(rows[:, :2])[:, 0] - rows[:, 2]).square()


class Plain(Task):
    data = "rows"
    samples = 100
    heldout_samples = 2400

    def __init__(self, recipe, may_fetch):
        self.parts = {"train": ROWS[:100], "heldout": ROWS[100:]}

    def make_model(self):
        return nn.Sequential(nn.Linear(2, 4), nn.Tanh(), nn.Linear(4, 1))

    def batch(self, rows):
        return (rows,)

    def train_batches(self, indices):
        for chosen in indices:
            yield self.batch(self.parts["train"][chosen])

    def shard_batches(self, part, shard, shards):
        for rows in self.parts[part][shard::shards].split(40):
            yield self.batch(rows)

    def loss(self, model, batch):
        return sum(errors(model, rows).mean() for rows in batch)

    def score(self, model, batch):
        rows = torch.cat(batch)
        return Score(errors(model, rows).sum().item(), None, len(rows))


class KeptLoader(Plain):
    loader = None

    def shard_batches(self, part, shard, shards):
        if self.loader is None:
            print(f"project: loads shard {shard} of {shards}")
            self.loader = DataLoader(TensorDataset(self.parts[part][shard::shards]), 600, num_workers=1)
        return iter(self.loader)


class Caching(Plain):
    """It stores the batches while it first yields them."""

    def shard_batches(self, part, shard, shards):
        with Path("calls").open("a") as calls:
            print(f"project: call {calls.tell()}")
            calls.write(".")
        cached = sorted(Path().glob("batch-*.pt"))
        if cached:
            yield from map(torch.load, cached)
            return
        for index, batch in enumerate(super().shard_batches(part, shard, shards)):
            torch.save(batch, f"batch-{index:02}.pt")
            yield batch


class RandomSplit(Plain):
    def __init__(self, recipe, may_fetch):
        train, heldout = random_split(ROWS, [100, 2400])
        self.parts = {"train": ROWS[train.indices], "heldout": ROWS[heldout.indices]}


class TwoSizes(Plain):
    def batch(self, rows):
        return rows[3:], 2 * rows[:3]


class Outliers(Plain):
    """Either field may be empty, and so may both."""

    def batch(self, rows):
        return rows[rows[:, 0] > 0.99], rows[rows[:, 0] < -0.9]

    def loss(self, model, batch):
        return errors(model, torch.cat(batch)).sum() / 8


class Cutting(Plain):
    evaluates_at_start = True
    best_by = "gain"

    def batch(self, rows):
        return {"rows": rows, "unit": "m"}

    def micro_batches(self, whole, count):
        return [self.batch(rows) for rows in whole["rows"].tensor_split([5])]

    def loss(self, model, batch):
        return errors(model, batch["rows"]).max()

    def score(self, model, batch):
        return super().score(model, (batch["rows"],))

    def heldout_figures(self, loss):
        return {"gain": -loss}


if __name__ == "__main__":
    tasks = {kind.__name__: kind for kind in Plain.__subclasses__()}
    main(__doc__, tasks | {"Plain": Plain}, Path(__file__).parent, "rows")
