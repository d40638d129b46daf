"""Choose how the weights cross between hosts, for scripts, frameworks, the training programs and elastic jobs alike.

Without a choice, random pairs would send a model for each pair that spans two hosts: more than four from a host of
eight. So on several hosts, a model of `MIN_WEIGHTS` or more takes the first of these that its other options allow:

    optimizer and hosts                 a learner is        topology       compression
    SGD, several ranks on each host     a rank              hierarchical   4
    any other, a collective backward    a host, or a part   pairs          32, which is one bit for each weight
    any                                 a rank              pairs          32

Pairs are `matching` for two learners, and `doubling` for more. SGD keeps a learner on each rank, which is what makes
DPSGD stable at large learning rates (results/two-hosts). Adam has no such stability to lose, and needs fewer steps with
fewer learners. The choice never depends on timing. `link_fit` may replace its compression afterwards.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from horovod_dpsgd.mixing import Compression
from horovod_dpsgd.topology import Doubling, Hierarchical, Matching

ONE_BIT = 32.0  # the compression of pairs
QUARTER = 4.0  # that of `hierarchical`, whose share is exact
DOUBLING_FROM = 3  # learners. Few fixed partners let them send signs
MIN_WEIGHTS = 1_000_000  # a smaller model gains too little by fewer bytes


class Named(NamedTuple):
    """What the user has decided. None leaves an option open. Naming a topology turns the whole choice off."""

    topology: str | None = None
    compression: Compression | None = None
    ranks_per_learner: int | None = None


class Traffic(NamedTuple):
    """The options that decide what crosses between hosts."""

    topology: str
    compression: Compression
    ranks_per_learner: int


class Job(NamedTuple):
    """What the choice depends on.

    Attributes:
        node_of: The host of each rank.
        weights: The number of trained weights.
        is_sgd: Whether the optimizer's step is proportional to the gradient.
        is_backward_collective: Whether all ranks run each backward pass, as a learner of several ranks needs.
    """

    node_of: Sequence[int]
    weights: int
    is_sgd: bool
    is_backward_collective: bool


def choose(named: Named, job: Job, allows: Callable[[Traffic], bool]) -> Traffic:
    """Return the named options, with a choice for the open ones.

    Args:
        allows: Returns whether a choice works with the user's other options.
    """
    plain = Traffic(named.topology or Matching.name, named.compression or "none", named.ranks_per_learner or 1)
    is_one_learner = plain.ranks_per_learner == len(job.node_of)
    if named.topology or is_one_learner or len(set(job.node_of)) <= 1 or job.weights < MIN_WEIGHTS:
        return plain
    return next(filter(allows, _candidates(named, job)), plain)


def _candidates(named: Named, job: Job) -> Iterator[Traffic]:
    sizes = Counter(job.node_of).values()
    groupings = [named.ranks_per_learner or 1]
    if job.is_sgd and groupings == [1] and min(sizes) > 1 and not _do_pairs_send_less(named.compression, max(sizes)):
        yield Traffic(Hierarchical.name, named.compression or QUARTER, 1)
    if job.is_backward_collective and not (job.is_sgd or named.ranks_per_learner):
        groupings.insert(0, math.gcd(*sizes))

    for ranks in groupings:
        for compression in (named.compression or ONE_BIT, named.compression or "none"):
            yield Traffic(pairs(len(job.node_of) // ranks, compression), compression, ranks)


def _do_pairs_send_less(compression: Compression | None, ranks_of_host: int) -> bool:
    """Return whether a host sends at most a quarter of a model, if each of its ranks sends a compressed message."""
    return isinstance(compression, int | float) and compression / ranks_of_host >= QUARTER


def pairs(learners: int, compression: Compression) -> str:
    """Return the name of the topology in which so many learners average in pairs."""
    return Doubling.name if learners >= DOUBLING_FROM and not isinstance(compression, str) else Matching.name
