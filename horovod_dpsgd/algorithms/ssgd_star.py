"""Train by SSGD*, synchronous SGD with Gaussian weight noise (the paper, Sections 2.2 and 4.3).

w_a(t+1) = w_a(t) - alpha mean_j grad L_j(w_a(t) + d_j),    d_j ~ N(0, sigma_0^2 I), drawn anew by each learner and step
"""

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import nn

from horovod_dpsgd.algorithms.base import Settings
from horovod_dpsgd.algorithms.ssgd import SSGD
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.seeds import generator


class SSGDStar(SSGD):
    """SSGD with gradients taken at noisy weights. The update is applied to w_a, without the noise.

    sigma_0 is `settings.noise_std`. The noise is seeded by (`settings.seed`, rank, step), and differs between GPU and
    CPU.
    """

    name = "ssgd-star"

    def __init__(
        self, optimizer: torch.optim.Optimizer, model: nn.Module, learners: Learners, settings: Settings
    ) -> None:
        super().__init__(optimizer, model, learners, settings)
        self.weights = self.parameters.gather()  # w_a, without noise
        self._views = self.parameters.views(self.weights)
        self.parameters.point_to(self._views)

    def begin_step(self) -> None:
        weights = self.weights
        rng = generator("noise", self.settings.seed, self.learners.rank, self.step, device=weights.device)
        noise = torch.randn(weights.shape, dtype=weights.dtype, device=weights.device, generator=rng)
        noisy_weights = noise.mul_(self.settings.noise_std).add_(weights)  # w_a + d_j
        self.parameters.point_to(self.parameters.views(noisy_weights))

    def end_step(self, update: bool = True) -> None:
        self.parameters.point_to(self._views)  # back to w_a, to which the update applies
        super().end_step(update)

    @contextmanager
    def averaged(self) -> Iterator[None]:
        with self.parameters.holding(self.weights), super().averaged():
            yield
