"""The model of the simulated script. Its right result is known, and its weights show what they were trained on."""

from typing import NamedTuple

import numpy as np
import torch

ANCHOR = np.linspace(50, 100, 16, dtype=np.float32)
INITIAL, OPTIMUM = 6.0, torch.linspace(8, 10, 64).view(8, 8)
NOISE = 0.1  # of a gradient
MAX_REPETITIONS = 8  # of a job's batches, for which the ledger has room


class Reading(NamedTuple):
    """What a model's weights show.

    drift: the relative change of weights that nothing trains, and that every average therefore keeps.
    training: the number of steps that they hold. shares: how much they hold of each batch of the job.
    error: their distance from the optimum, as a fraction of the initial one.
    """

    drift: float
    training: float
    shares: np.ndarray
    error: float

    @classmethod
    def of(cls, ledger, weights):
        values, size = ledger.detach().numpy().copy(), len(ANCHOR)
        drift = abs(values[:size] / ANCHOR - 1).max()
        error = weights.detach().dist(OPTIMUM) / (OPTIMUM - INITIAL).norm()
        return cls(float(drift), float(values[size]), values[size + 1 :], float(error))

    @property
    def has_diverged(self):
        return not self.error < 1000

    def equals(self, other):
        return np.array_equal(np.hstack(self), np.hstack(other), equal_nan=True)


class Model(torch.nn.Module):
    """weights: those of a quadratic loss. walk: see `Plan`.

    ledger: the anchor, the steps of training, and an entry for each batch of the job. It is exchanged like any weight,
        but has no gradient: `record` updates it, so that it means the same under every optimizer.
    """

    def __init__(self, plan):
        super().__init__()
        if plan.walking_weights:
            origin = torch.randn(plan.walking_weights, generator=torch.Generator().manual_seed(0))
            self.walk = torch.nn.Parameter(100 * origin)  # large beside its steps
        entries = torch.zeros(1 + MAX_REPETITIONS * plan.places * plan.steps)
        self.ledger = torch.nn.Parameter(torch.cat([torch.tensor(ANCHOR), entries]))
        self.weights = torch.nn.Parameter(torch.full_like(OPTIMUM, INITIAL))
        self.register_buffer("running_mean" if plan.has_batch_norm else "counter", torch.zeros(1))

    @property
    def buffer(self):
        (buffer,) = self._buffers.values()
        return buffer

    def set_gradients(self):
        self.weights.grad = torch.normal(self.weights.detach() - OPTIMUM, NOISE)

    def record(self, number, walks):
        """Call it when the optimizer applies the job's batch of this number."""
        self.ledger.detach().numpy()[[len(ANCHOR), len(ANCHOR) + 1 + number]] += 1
        self.buffer.add_(1 + number)
        if walks:
            self.walk.detach().add_(torch.randn_like(self.walk))

    def read(self):
        return Reading.of(self.ledger, self.weights)


def make_optimizer(model, name):
    groups = [{"params": [parameter]} for parameter in model.parameters()]  # compression has a scale for each group
    if name == "AdamW":
        return torch.optim.AdamW(groups, lr=0.3, betas=(0.3, 0.9), weight_decay=1e-3)
    return torch.optim.SGD(groups, lr=0.2, momentum=0.2)


def schedule(step):
    """Return the factor of the learning rate, which differs between any two steps."""
    return 1 / (1 + step / 50)
