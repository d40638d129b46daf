"""Compute the edge of stability: the largest learning rate at which SGD and DPSGD descend a quadratic loss."""

import math
from collections.abc import Iterator

import numpy as np

from horovod_dpsgd.topology import Topology


def largest_stable_rate(curvature: float, momentum: float = 0.0, topology: Topology | None = None) -> float:
    """Return the largest stable learning rate where `curvature` is the largest eigenvalue h of the Hessian.

    topology: of DPSGD by eq. 2; None: SSGD. Near a minimum the learners' weights w, along the eigenvector of h,
    change in a step by

        v <- b v + h w          momentum b
        w <- T w - a v          rate a

    The mean of the learners has T = 1: it is stable for a < 2 (1 + b) / h, as SSGD. Their differences shrink in T, but
    then jump to the other side of the minimum by a v. For a fixed T with smallest eigenvalue l they are stable for
    a < (1 + l) (1 + b) / h. With `complete`, where l = 0, that is half of SSGD's rate.
    """
    parts = [(1.0, 1.0), *(() if topology is None else _differences(topology))]
    return min(_limit(momentum, *part) for part in parts) / curvature


def _differences(topology: Topology) -> Iterator[tuple[float, float]]:
    """Yield E[T] and E[T^2] for each part of the differences between learners."""
    n = topology.size
    if n == 1:
        return
    if topology.relabelled:  # the same for all differences, as learners are permuted at random
        matrix = topology.matrix(0)
        yield (np.trace(matrix) - 1) / (n - 1), (np.trace(matrix @ matrix) - 1) / (n - 1)
        return
    for step in range(topology.period):
        for eigenvalue in np.linalg.eigvalsh(topology.matrix(step))[:-1]:  # without the mean's, which is 1
            yield eigenvalue, eigenvalue**2


def _limit(b: float, first: float, second: float) -> float:
    """Return the largest stable rate a at curvature 1, for E[T] = `first` and E[T^2] = `second`.

    A step maps E[w^2], E[w v] and E[v^2] linearly. At the limit this map has a fixed point other than 0, which is where
    a^2 - 2 p a - q = 0.
    """
    p = (first * (1 - b**2) + b * (1 - second)) / (1 - first * b)
    q = (1 - second) * (1 - b**2)
    return p + math.sqrt(p**2 + q)
