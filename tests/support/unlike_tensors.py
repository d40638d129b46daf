"""A model whose gradients are noise, and far larger in its first tensors than in the others."""

import torch
from torch import nn

URGENT = 2  # tensors, of 24
SHAPE = 80, 100  # so that a message of compression=64 has room for two classes


class UnlikeTensors(nn.ParameterList):
    __call__ = nn.Module.__call__

    def __init__(self):
        numbers = torch.Generator().manual_seed(0)
        super().__init__(0.1 * torch.randn(*SHAPE, generator=numbers, dtype=torch.float32) for _ in range(24))
        self.urgent = range(URGENT)

    def forward(self, step, rank):
        """Returns the loss."""
        numbers = torch.Generator().manual_seed(1000 * step + rank)
        noise = torch.randn(len(self), *SHAPE, generator=numbers, dtype=torch.float32)
        noise[self.urgent] *= 100
        return (torch.stack(list(self)) * noise).sum()

    def train_steps(self, optimizer, steps, rank):
        for step in steps:
            optimizer.zero_grad()
            self(step, rank).backward()
            optimizer.step()

    def table(self):
        """Returns the weights, with a row for each tensor."""
        return torch.stack([p.detach().flatten() for p in self])

    def distances(self, learners):
        """Returns each tensor's standard deviation over the ranks."""
        return torch.stack(learners.gather(self.table())).var(0).mean(1).sqrt()

    def urgent_over_others(self, learners):
        """Returns the distance of the urgent tensors, relative to that of the typical one."""
        distances = self.distances(learners)
        return float(distances[self.urgent].max() / distances.median())
