"""A plain DDP script: an image classifier of 1.1 million weights, with BatchNorm, SGD, clipping and a final save.

torchrun ... with_sgd.py DATA.pt SEED MODEL.pt
"""

import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel

PIXELS = 16
BATCH = 64  # of all ranks together
STEPS = 300


class Network(nn.Sequential):
    def __init__(self) -> None:
        super().__init__()
        for before, after in ((3, 32), (32, 64)):
            self.extend([nn.Conv2d(before, after, 3, padding=1), nn.BatchNorm2d(after), nn.ReLU(), nn.MaxPool2d(2)])
        self.extend([nn.Flatten(), nn.Linear(64 * (PIXELS // 4) ** 2, 1024), nn.ReLU(), nn.Linear(1024, 10)])


def main(data: str, seed: int, output: str) -> None:
    dist.init_process_group("gloo")
    inputs, targets = torch.load(data)["train"]
    torch.manual_seed(seed)
    model = DistributedDataParallel(Network())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=5e-4)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, STEPS, pct_start=0.1, cycle_momentum=False)
    for batch in torch.randint(len(inputs), (STEPS, BATCH)):
        own = batch.chunk(dist.get_world_size())[dist.get_rank()]
        optimizer.zero_grad()
        functional.cross_entropy(model(inputs[own]), targets[own]).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
    if dist.get_rank() == 0:
        torch.save(model.module.state_dict(), output)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), sys.argv[3])
