"""Model how long learners wait for each other when their steps take random times.

A step computes for C (1 + sigma E), with E exponential of mean 1: `--jitter sigma` of the training loop.

* SSGD waits for the slowest of n learners in every step: C (1 + sigma H_n), with H_n = 1 + 1/2 + ... + 1/n, the
  expected maximum of n exponentials.
* AD-PSGD does not wait: C (1 + sigma).
* DPSGD waits only for the weights that its partners had one step ago, so only for partners more than a step behind. The
  times at which steps end then follow a recursion in (max, +) without a closed form. It is simulated, and bounded from
  above by the growth of the longest chain of waits (`matching_bound`).

On one node weights are read in place, so a learner also waits until its last partner has read the weights that it
overwrites; between nodes they have been sent long before. On one node `hierarchical` divides the averaging among the
learners after all have computed, so that all wait for the slowest, as under SSGD.
"""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import count, cycle

import numpy as np

from horovod_dpsgd import topology as topologies
from horovod_dpsgd.topology import Complete, Exponential, Hierarchical, Matching, RandomRing, Ring

MIN_STEPS = 600  # least number of simulated steps
MIN_LEARNER_STEPS = 20_000  # least number of steps x learners


def harmonic(n: int) -> float:
    """Return 1 + 1/2 + ... + 1/n."""
    return float(np.sum(1 / np.arange(1, n + 1)))


def slowest_of(n: int, sigma: float) -> float:
    """Return the expected maximum of n computations of 1 + sigma E: 1 + sigma H_n."""
    return 1 + sigma * harmonic(n)


def matching_bound(sigma: float) -> float:
    """Return an upper bound of DPSGD's mean step for any number of learners, in units of C, without communication.

    The end of a learner's t-th step is the length of the longest chain of t links. A link either stays with the same
    learner, and adds a computation 1 + sigma E, or moves to one of two others, and adds nothing: the partner whose
    weights are read, and the one that reads the weights to be overwritten. So the mean is at most the speed of a
    branching random walk (Biggins 1976): the minimum over theta of log(E exp(theta (1 + sigma E)) + 2) / theta, with
    E exp(theta sigma E) = 1 / (1 - theta sigma).
    """
    if sigma == 0:
        return 1.0
    theta = np.linspace(0, 1 / sigma, 20_000)[1:-1]
    # log(exp(theta) / (1 - theta sigma) + 2), where exp(theta) may overflow
    speeds = np.logaddexp(theta - np.log1p(-theta * sigma), math.log(2)) / theta
    return float(speeds.min())


@dataclass(frozen=True)
class Times:
    """Seconds of the parts of a step.

    Attributes:
        transfer: From the time at which both partners have published until the weights have arrived.
        mix: Averaging, after waiting and computing.
    """

    compute: float
    transfer: float = 0.0
    mix: float = 0.0


def partners_by_step(name: str, n: int, per_node: int, rng: np.random.Generator) -> Iterator[np.ndarray]:
    """Yield for step 0, 1, ... the partners of all learners, [partners, n]. Rows are padded with the own rank.

    Random partners are drawn here for all learners at once: asking the topology for thousands would take minutes.
    """
    ranks = np.arange(n)
    while name in (Matching.name, RandomRing.name):
        if name == Matching.name:
            neighbors = np.minimum(ranks ^ 1, n - 1)[None]
        else:
            neighbors = np.stack([np.roll(ranks, 1), np.roll(ranks, -1)])
        order = rng.permutation(n)
        partners = np.empty_like(neighbors)
        partners[:, order] = order[neighbors]
        yield partners
    topology = topologies.create(name, n, node_of=(ranks // per_node).tolist())

    def partners_at(step: int) -> np.ndarray:
        rows = [topology.partners(step, rank) or [rank] for rank in range(n)]
        most = max(map(len, rows))
        return np.array([row + [rank] * (most - len(row)) for rank, row in enumerate(rows)]).T

    repeats = name in (Ring.name, Exponential.name)  # other topologies may not be periodic
    yield from cycle(map(partners_at, range(topology.period))) if repeats else map(partners_at, count())


def ends_of_steps(
    topology: str, n: int, per_node: int, times: Times, computing: Iterable[np.ndarray], rng: np.random.Generator
) -> Iterator[np.ndarray]:
    """Yield the times [n] at which the learners end step 0, 1, 2, ... of DPSGD. All start at time 0.

    Args:
        computing: For every step the learners' computation times [n], in units of `times.compute`.
    """
    # Where sums are sent, groups of learners are matched: nodes, or one group of all. (`complete` is modeled for less
    # than a million weights, or between nodes. Larger models on one node wait as `hierarchical` does.)
    group = {Hierarchical.name: per_node, Complete.name: n}.get(topology)
    ranks = np.arange(n)
    firsts = ranks[::group]
    group_of = ranks // (group or 1)
    node_of = ranks // per_node
    steps = partners_by_step(Matching.name if group else topology, len(firsts), per_node, rng)
    ends = np.zeros(n)
    readers = ranks[None]  # those that read in place, in the last step
    for factors, partners in zip(computing, steps, strict=False):
        computed = ends + times.compute * factors
        if topology == Hierarchical.name and n <= per_node:
            computed[:] = computed.max()
        published = np.maximum.reduceat(ends, firsts)
        arrived = np.maximum(published, published[partners].max(0))[group_of] + times.transfer
        ends = np.max([computed, arrived, *ends[readers]], axis=0) + times.mix
        if not group:
            readers = np.where(node_of[partners] == node_of, partners, ranks)
        yield ends


def mean_step(
    topology: str, n: int, sigma: float, times: Times, per_node: int | None = None, steps: int | None = None
) -> float:
    """Return DPSGD's mean seconds per step with jitter sigma, over the second half of `steps` simulated steps.

    Args:
        per_node: Default: all learners on one node.
        steps: By default more for fewer learners, as their mean varies more.
    """
    steps = steps or max(MIN_STEPS, MIN_LEARNER_STEPS // n)
    rng = np.random.default_rng((0, n))
    computing = (1 + sigma * rng.exponential(size=n) for _ in range(steps))
    ends = [end.mean() for end in ends_of_steps(topology, n, per_node or n, times, computing, rng)]
    return float(ends[-1] - ends[steps // 2 - 1]) / (steps - steps // 2)
