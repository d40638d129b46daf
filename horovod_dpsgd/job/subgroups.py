"""Divide a job's ranks among learners of several ranks each."""

from collections import Counter
from collections.abc import Sequence
from typing import Literal

from horovod_dpsgd.job.placement import are_hosts_equal

type RanksPerLearner = int | Literal["host"] | None


def members(node_of: Sequence[int], ranks_per_learner: RanksPerLearner) -> list[list[int]]:
    """Return the ranks of each learner. Raises ValueError if they cannot be divided equally.

    A learner's ranks are on as few hosts as possible, also if the launcher has assigned them to hosts round-robin.
    """
    size = ranks_per_learner or 1
    counts = list(Counter(node_of).values())
    if size == "host":
        if not are_hosts_equal(node_of):
            raise ValueError(
                f'ranks_per_learner="host" needs the same number of ranks on each host, but the hosts have {counts}: '
                "give a number that divides all of these"
            )
        size = counts[0]
    if len(node_of) % size:
        raise ValueError(f"ranks_per_learner={size} does not divide the job's {len(node_of)} ranks")
    order = sorted(range(len(node_of)), key=node_of.__getitem__)
    return [order[first : first + size] for first in range(0, len(order), size)]
