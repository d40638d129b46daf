"""Confidence intervals for quantities that are estimated from a random sample of the training set.

Effective learning rate, noise strength and eq. 5 depend on a mean over samples (a gradient, a Hessian-vector product)
and on its squared norm. The squared norm of a sample mean is biased upwards by the variance of the mean: with few
samples, by far. So it is estimated from scalar products between different groups of samples, which have no such bias.

The standard errors come from the jackknife (Tukey 1958): each quantity is computed again without one group at a time.
This needs no second pass over the data.
"""

import math
import statistics
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from horovod_dpsgd.job.learners import Learners

GROUPS = 10  # the least number of groups of samples, over all learners
CONFIDENCE = 0.95


class Mean(NamedTuple):
    """A mean vector [numel] and its squared norm.

    Attributes:
        square: For a sample, an unbiased estimate of the squared norm of the whole training set's mean. It may be
            negative.
    """

    vector: Tensor
    square: float


class SampleMean:
    """The mean of a vector [numel] over the samples of all learners, in float64, and the means without one group.

    Args:
        sampled: The samples are only a part of the training set. Each learner then adds vectors to its groups in turn,
            and keeps a sum for each group. Otherwise there is one sum, and no group to leave out.
    """

    def __init__(self, learners: Learners, numel: int, device: torch.device, sampled: bool) -> None:
        groups = groups_per_learner(learners.size) if sampled else 1
        self.learners = learners
        self.sampled = sampled
        self._added = 0
        self._sums = torch.zeros(groups, numel, dtype=torch.float64, device=device)
        self._samples = torch.zeros(groups, dtype=torch.float64)

    def add(self, vector: Tensor, samples: int) -> None:
        """Add `vector`, the mean over this number of samples."""
        group = self._added % len(self._sums)
        self._sums[group] += samples * vector
        self._samples[group] += samples
        self._added += 1

    def gather(self) -> Mean:
        """Return the mean over all learners' samples. Collective."""
        self._total = self.learners.sum(self._sums.sum(0))
        # For each group: its number of samples, this number squared, and the squared norm of its sum
        self._moments = torch.stack([self._samples, self._samples**2, self._sums.square().sum(1).cpu()])
        self._total_moments = self.learners.sum(self._moments.sum(1))
        return self._mean(self._total, self._total_moments)

    def without_each_group(self) -> Iterator[Mean]:
        """Yield, for each group of this learner that has samples, the mean over all other groups of all learners."""
        for group in range(min(self._added, len(self._sums)) if self.sampled else 0):
            yield self._mean(self._total - self._sums[group], self._total_moments - self._moments[:, group])

    def _mean(self, total: Tensor, moments: Tensor) -> Mean:
        """Return the mean from the sum over groups of their vectors, `total`, and of their `moments`."""
        samples, samples_squared, squares = moments.tolist()
        vector = total / samples
        if not self.sampled:
            return Mean(vector, float(vector @ vector))
        pairs = samples**2 - samples_squared
        return Mean(vector, (float(total @ total) - squares) / pairs if pairs else math.nan)


def groups_per_learner(learners: int) -> int:
    return -(-GROUPS // learners)


def jackknife(whole: Mapping[str, float], without: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return the 95 % confidence interval of each quantity, as NAME_low and NAME_high.

    With less than two groups the intervals are NaN.

    Args:
        whole: Their values on all samples.
        without: Their values without each of the groups, whose sizes should be similar.
    """
    freedom = len(without) - 1
    intervals: dict[str, float] = {}
    for name, value in whole.items():
        half_width = math.nan
        if freedom > 0:
            with np.errstate(invalid="ignore"):  # values are infinite if the model has diverged
                half_width = student_t(freedom) * math.sqrt(freedom * np.var([rest[name] for rest in without]))
        intervals |= {f"{name}_low": value - half_width, f"{name}_high": value + half_width}
    return intervals


def student_t(freedom: int) -> float:
    """Return the quantile of Student's t for a two-sided interval: its half-width in standard errors.

    For 1 and 2 degrees of freedom the closed forms are used, from 3 on the expansion about the normal quantile in
    Abramowitz and Stegun, 26.7.5. Its error is 2 % at 3 degrees, and less than 0.1 % from 6 on.
    """
    if freedom == 1:
        return math.tan(math.pi / 2 * CONFIDENCE)
    if freedom == 2:
        return CONFIDENCE * math.sqrt(2 / (1 - CONFIDENCE**2))
    z = statistics.NormalDist().inv_cdf((1 + CONFIDENCE) / 2)
    terms = (
        z,
        (z**3 + z) / 4,
        (5 * z**5 + 16 * z**3 + 3 * z) / 96,
        (3 * z**7 + 19 * z**5 + 17 * z**3 - 15 * z) / 384,
    )
    return sum(term / freedom**power for power, term in enumerate(terms))
