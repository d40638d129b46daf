"""Measure how much it costs if each rank has other classes: a small network on MNIST, with AdamW.

torchrun --nproc-per-node 4 -m benchmarks.measurements.data_split DIR    # DIR has MNIST, as torchvision downloads it
"""

import os
import sys
from itertools import product

import torch
from torch import Tensor, nn
from torchvision.datasets import MNIST

import horovod_dpsgd as dpsgd
from horovod_dpsgd.mixing import Compression
from horovod_dpsgd.report.table import median_and_range

STEPS = 400
BATCH = 64
SEEDS = range(3)


def heldout_loss(train: MNIST, test: MNIST, own: Tensor, seed: int, compression: Compression) -> float:
    """Train on the samples with the indices `own`, and return the loss of the mean model."""
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Flatten(), nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 10))
    adamw = torch.optim.AdamW(model.parameters(), lr=0.01)
    optimizer = dpsgd.DecentralizedOptimizer(adamw, model, rescale_updates=True, compression=compression)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps=STEPS, cycle_momentum=False)
    for batch in own[torch.randint(len(own), (STEPS, BATCH))]:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(train.data[batch] / 255), train.targets[batch]).backward()
        optimizer.step()
        scheduler.step()
    with optimizer.averaged(), torch.no_grad():
        return nn.functional.cross_entropy(model(test.data / 255), test.targets).item()


if __name__ == "__main__":
    train, test = (MNIST(sys.argv[1], is_train) for is_train in (True, False))
    orders = {"random": torch.arange(len(train)), "by class": train.targets.argsort(stable=True)}
    for split, (algo, compression) in product(orders, [("ssgd", "none"), ("dpsgd", "none"), ("dpsgd", 64)]):
        os.environ["DPSGD_ALGO"] = algo
        own = orders[split].tensor_split(dpsgd.size())[dpsgd.rank()]
        losses = [heldout_loss(train, test, own, seed, compression) for seed in SEEDS]
        if dpsgd.rank() == 0:
            print(f"{split}, {algo}, compression={compression}: {median_and_range(losses, 3)}")
