"""A model whose gradients are noise, and whose first tensors are far smaller than the others."""

import torch
from torch import nn

from horovod_dpsgd.pytorch.dtensor import local

SMALL = 8  # tensors
SHAPES = [(32, 32)] * SMALL + [(240, 200)] * 4  # so that a message of compression=64 has room for two classes


class UnlikeTensors(nn.ParameterList):
    __call__ = nn.Module.__call__

    def __init__(self):
        numbers = torch.Generator().manual_seed(0)
        super().__init__(0.1 * torch.randn(shape, generator=numbers, dtype=torch.float32) for shape in SHAPES)

    def forward(self, step, rank):
        """Returns the loss."""
        numbers = torch.Generator().manual_seed(1000 * step + rank)
        return sum((p * torch.randn(p.shape, generator=numbers, dtype=torch.float32)).sum() for p in self)

    def train_steps(self, optimizer, steps, rank):
        for step in steps:
            optimizer.zero_grad()
            self(step, rank).backward()
            optimizer.step()

    def flat(self):
        """Returns this rank's weights."""
        return torch.cat([local(p.detach()).flatten() for p in self])

    def distances(self, learners):
        """Returns each tensor's standard deviation over the ranks."""
        variances = torch.stack(learners.gather(self.flat())).var(0)
        return torch.stack([part.mean().sqrt() for part in variances.split([local(p).numel() for p in self])])

    def small_over_large(self, learners):
        """Returns the largest distance of a small tensor, relative to that of the large ones."""
        distances = self.distances(learners)
        return float(distances[:SMALL].max() / distances[SMALL:].mean())
