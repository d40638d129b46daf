"""Describe which host each rank of a job is on. Nothing here communicates.

A "node" in the code is a set of ranks that can share memory. That is a host, unless containers divide it.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Placement:
    """The ranks of one job, as seen by one of them.

    Attributes:
        node_of: The node of each rank. Ranks of one node can read each other's memory in place.
        hosts: The host name of each rank.
    """

    _rank: int
    node_of: tuple[int, ...]
    hosts: tuple[str, ...]

    @property
    def rank(self) -> int:
        return self._rank

    @property
    def size(self) -> int:
        return len(self.node_of)

    @property
    def local_rank(self) -> int:
        return self.local_rank_of(self.rank)

    @property
    def local_size(self) -> int:
        return self.node_of.count(self.node_of[self.rank])

    @property
    def nodes(self) -> int:
        return max(self.node_of) + 1

    @property
    def local_ranks(self) -> list[int]:
        """The ranks on this node."""
        return [rank for rank in range(self.size) if self.shares_memory_with(rank)]

    def shares_memory_with(self, rank: int) -> bool:
        return self.node_of[rank] == self.node_of[self.rank]

    def local_rank_of(self, rank: int) -> int:
        """Return the index of a rank among those of its node."""
        return self.node_of[:rank].count(self.node_of[rank])

    def on_other_nodes(self, ranks: Iterable[int]) -> list[int]:
        """Return those of `ranks` that are on other nodes than this rank."""
        return [k for k in ranks if not self.shares_memory_with(k)]

    def first_problem(self, problems: Sequence[str]) -> str:
        """Return the first of the ranks' messages that is not empty, after its hosts unless all hosts have it."""
        first = next(filter(None, problems), "")
        hosts = dict.fromkeys(host for host, problem in zip(self.hosts, problems, strict=True) if problem == first)
        if not first or hosts.keys() == set(self.hosts):
            return first
        return f"on {', '.join(hosts)}: {first}"

    def ring_all_reduce_bytes(self, nbytes: int, between_nodes: bool = False) -> int:
        """Return what a rank sends in a ring all-reduce of `nbytes`: 2 (n-1)/n of them, all to the next rank.

        MPI may use another algorithm.

        Args:
            between_nodes: Return 0 if the next rank is on the same node.
        """
        if between_nodes and self.shares_memory_with((self.rank + 1) % self.size):
            return 0
        return 2 * (self.size - 1) * nbytes // self.size


def are_hosts_equal(node_of: Sequence[int]) -> bool:
    """Return whether all hosts have the same number of ranks."""
    return len(set(Counter(node_of).values())) == 1
