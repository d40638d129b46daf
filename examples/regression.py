"""A task of your own: fit a noisy curve by squared error. The script has all options of the training programs.

mpirun -np 2 python examples/regression.py --output runs/curve
horovod-dpsgd evaluate runs/curve --task examples/regression.py:Curve
"""

import math
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from horovod_dpsgd.training import Batch, Recipe, Score, Task, main

NOISE = 0.1  # its standard deviation, and so the lowest RMSE that a model can reach
EVALUATION_BATCH = 256


def noisy_curve(samples: int, seed: int) -> Batch:
    generator = torch.Generator().manual_seed(seed)  # all ranks must have the same data
    x = 6 * torch.rand(samples, 1, generator=generator) - 3
    return x, x.sin() + NOISE * torch.randn(samples, 1, generator=generator)


class Curve(Task):
    data = "a noisy sine"
    samples = 4096

    def __init__(self, recipe: Recipe, may_fetch: bool) -> None:
        self.width = recipe.model_options["width"]
        self.parts = {"train": noisy_curve(self.samples, seed=0), "heldout": noisy_curve(1024, seed=1)}

    def make_model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(1, self.width), nn.GELU(), nn.Linear(self.width, 1))

    def train_batches(self, indices: Iterable[Tensor]) -> Iterator[Batch]:
        x, y = self.parts["train"]
        return ((x[chosen], y[chosen]) for chosen in indices)

    def shard_batches(self, part: str, shard: int, shards: int) -> Iterator[Batch]:
        x, y = self.parts[part]
        return ((x[chosen], y[chosen]) for chosen in torch.arange(shard, len(x), shards).split(EVALUATION_BATCH))

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        x, y = batch
        return F.mse_loss(model(x), y)

    def score(self, model: nn.Module, batch: Batch) -> Score:
        x, y = batch
        return Score(loss=float(F.mse_loss(model(x), y, reduction="sum")), errors=None, samples=len(x))

    # Optional: a further metric for result.json, and how it is printed

    def heldout_figures(self, loss: float) -> dict[str, float]:
        return {"rmse": math.sqrt(loss)}

    def describe_heldout(self, figures: dict[str, Any]) -> str:
        return f"RMSE {figures['rmse']:.3f}"


if __name__ == "__main__":
    main(__doc__, {"curve": Curve}, Path(__file__).parent, default_recipe="regression")
