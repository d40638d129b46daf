"""Compute how fast mixing brings learners together, for each topology and any number of learners.

Three numbers for mixing matrices T_t of n learners:

* contraction: the factor by which a mixing step shrinks the variance between learners, on average and in the slowest
  direction. It is the second largest eigenvalue of E[T'T]; the spectral gap is 1 - sqrt(contraction).
* spread: if every learner's update has independent noise of variance s^2, and learners only mix that noise, then the
  variance between learners converges to `spread` x s^2. It is the mean over learners of |w_j - w_a|^2 in one
  coordinate.
* consensus distance: its ratio to that of `complete` is the square root of the ratio of their spreads.

Closed forms avoid matrices of 4,096 x 4,096. Where learners are relabelled at random, all eigenvalues but the first are
equal; a ring's eigenvalues are 1/3 + 2/3 cos(2 pi k/n); each dimension of a hypercube halves what is left.
`simulated_spread` checks them: it mixes noise with the topology's own matrices.
"""

import math

import numpy as np

from horovod_dpsgd import topology as topologies
from horovod_dpsgd.topology import Complete, Doubling, Exponential, Hierarchical, Matching, RandomRing, Ring, Topology

EXACT_UP_TO = 256  # learners; without a closed form, matrices are computed up to this number
CLOSED_FORMS = tuple(
    topology.name for topology in (Matching, Ring, RandomRing, Complete, Exponential, Doubling, Hierarchical)
)


def missing(name: str, n: int, per_node: int) -> str | None:
    """Return why `contraction` and `spread` are not shown for a topology of n learners, or None if they are."""
    if name not in CLOSED_FORMS and n > EXACT_UP_TO:
        return f"no closed form for {name} in mixing_speed.py, which more than {EXACT_UP_TO} learners need"
    if name == Hierarchical.name and n < per_node:
        return f"{name} needs hosts of {per_node} learners"
    return None


def contraction(name: str, n: int, per_node: int = 1) -> float:
    """Return the second largest eigenvalue of E[T'T]; 0 for one learner.

    Raises ValueError for an unknown topology, and for more than `EXACT_UP_TO` learners without a closed form.

    Args:
        per_node: Learners per node, for `hierarchical`.
    """
    eigenvalues = _eigenvalues(name, n, per_node)
    if eigenvalues is not None:
        return float(eigenvalues.max(initial=0.0))
    if name == Exponential.name and n & (n - 1) == 0:
        return 1 - 1 / math.log2(n)  # a step removes the differences along one of log2(n) dimensions
    if name == Doubling.name:
        alignment = np.abs(np.exp(2j * _doubling_angles(n)).mean(axis=0))
        return float(((1 + alignment) / 2).max(initial=0.0))
    return _create(name, n, per_node).consensus_contraction()


def spectral_gap(name: str, n: int, per_node: int = 1) -> float:
    """Return 1 - sqrt(contraction). For one fixed matrix this is 1 minus its second eigenvalue."""
    return 1 - math.sqrt(contraction(name, n, per_node))


def spread(name: str, n: int, per_node: int = 1) -> float:
    """Return the limit of the variance between learners, divided by the variance of one update's noise.

    It is 0 for one learner. A learner's last update is not mixed yet, and adds 1 - 1/n for any topology.
    """
    eigenvalues = _eigenvalues(name, n, per_node)
    if eigenvalues is not None:
        # in each direction, the noise of past steps adds up to a geometric series
        return float(np.sum(1 / (1 - eigenvalues))) / n
    if name == Exponential.name and n & (n - 1) == 0:
        # mixing halves a step's noise until it is gone
        return sum(2.0**-age - 1 / n for age in range(n.bit_length() - 1))
    if name == Doubling.name:
        return _doubling_spread(n)
    return simulated_spread(_create(name, n, per_node))


def _doubling_angles(n: int) -> np.ndarray:
    """Return the angles [period, frequencies] of the lines onto which the steps of `doubling` project.

    A step averages the ring of learners with its mirror image. Of each frequency's sine and cosine, it keeps one line.
    """
    doubling = Doubling(n)
    distances = [max(doubling.row(step, 0)) for step in range(doubling.period)]
    return np.pi / n * np.outer(distances, np.arange(1, (n + 1) // 2))


def _doubling_spread(n: int) -> float:
    angles = _doubling_angles(n)
    kept = np.cos(np.roll(angles, -1, axis=0) - angles) ** 2  # of the variance on a step's line, by the next step
    remaining = np.ones_like(kept)
    in_a_period = np.zeros_like(kept)
    for age in range(len(kept)):
        in_a_period += remaining
        remaining *= np.roll(kept, -age, axis=0)
    of_all_ages = in_a_period / (1 - remaining)  # the periods add up to a geometric series
    return (n - 1 + float(of_all_ages.mean(axis=0).sum())) / n


def _eigenvalues(name: str, n: int, per_node: int) -> np.ndarray | None:
    """Return all eigenvalues of E[T'T] but the first, [n - 1], if they have a closed form and all steps are alike."""
    if n == 1 or name == Complete.name or (n == 2 and name in (Ring.name, RandomRing.name)):
        return np.zeros(n - 1)
    if name == Matching.name:
        diagonal = 0.5 if n % 2 == 0 else (n + 1) / (2 * n)  # of E[T'T]; the other entries of a row are equal
        return np.full(n - 1, diagonal - (1 - diagonal) / (n - 1))
    if name == RandomRing.name:
        return np.full(n - 1, 1 / 3 - (2 / 3) / (n - 1))
    if name == Ring.name:
        return np.square((1 + 2 * np.cos(2 * np.pi * np.arange(1, n) / n)) / 3)
    if name == Hierarchical.name and n % per_node == 0:
        nodes = n // per_node  # they are matched, and a step removes all differences inside them
        return np.concatenate([np.full(nodes - 1, contraction(Matching.name, nodes)), np.zeros(n - nodes)])
    return None


def _create(name: str, n: int, per_node: int) -> Topology:
    """Return the topology, for which matrices are computed. Raises ValueError for too many learners."""
    if n > EXACT_UP_TO:
        reason = missing(name, n, per_node)
        if reason:
            raise ValueError(reason)
        equal = f"hosts of {per_node} each" if name == Hierarchical.name else "a power of two"
        raise ValueError(f"no closed form for {name} of {n} learners: take {equal}, or {EXACT_UP_TO} or fewer")
    return topologies.create(name, n, node_of=[rank // per_node for rank in range(n)])


def simulated_spread(topology: Topology, steps: int = 200, coordinates: int = 64) -> float:
    """Return `spread` by simulation: mix noise with the topology's matrices, and average over the second half."""
    rng = np.random.default_rng(0)
    n = topology.size
    weights: np.ndarray = np.zeros((n, coordinates))
    seen = []
    for step in range(steps):
        weights = topology.matrix(step) @ weights + rng.standard_normal(weights.shape)
        if step >= steps // 2:
            seen.append(float(np.mean(np.square(weights - weights.mean(axis=0)))))
    return float(np.mean(seen))
