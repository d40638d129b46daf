"""Formulas for the time to move and to average weights: seconds for messages of `nbytes` among n learners.

A message between nodes costs a start-up time and a time per byte (Hockney 1994). All-reduces are counted as by Thakur,
Rabenseifner and Gropp 2005:

* ring: 2 (n-1) messages in sequence, which carry 2 (n-1)/n times the bytes;
* two pipelined trees, so that every learner sends and receives all the time (Sanders, Speck, Traff 2009): 2 log2(n)
  messages in sequence and twice the bytes.

An exchange with one partner is one message with all the bytes, for any n.
"""

import math
from dataclasses import dataclass

import numpy as np

from horovod_dpsgd import topology as topologies
from horovod_dpsgd.topology import Complete, Exponential, Hierarchical, Matching, RandomRing, Ring

ALL_REDUCES = ("ring", "tree")  # their shapes
ROWS = 20_000  # of mixing matrices, read to count the messages of a topology without a formula


@dataclass(frozen=True)
class Cost:
    """The cost of a message.

    Attributes:
        start: Seconds before the first byte.
        per_byte: Seconds per byte.
    """

    start: float
    per_byte: float

    def seconds(self, nbytes: float, messages: float = 1.0, times: float = 1.0) -> float:
        """Return the seconds of `messages` in sequence that together carry `times` x `nbytes`."""
        return messages * self.start + times * nbytes * self.per_byte


def traffic(shape: str, n: int) -> tuple[float, float]:
    """Return the messages in sequence, and the ratio of bytes sent to the bytes of the buffer, for `Cost.seconds`.

    Args:
        shape: One of `ALL_REDUCES`, or "" for an exchange with one partner.
    """
    if shape == "ring":
        return 2.0 * (n - 1), 2.0 * (n - 1) / n
    if shape == "tree":
        return 2.0 * math.ceil(math.log2(n)), 2.0 if n > 2 else float(n - 1)
    return 1.0, 1.0


def link_loads(topology: str, n: int, per_node: int) -> list[float]:
    """Return how many models a node sends to other nodes in a step, for each step of the topology's period.

    It receives as many.

    Raises ValueError for an unknown topology on several nodes.

    For random topologies this is the expected number. For `exponential` per_node must be a power of two, and the number
    is an upper bound unless n is one too.

    Args:
        per_node: Learners per node, with consecutive ranks; the last node may have fewer.
    """
    if n <= per_node:
        return [0.0]
    remote = (n - per_node) / (n - 1)  # the probability that a random other learner is on another node
    match topology:
        case Matching.name:
            return [per_node * remote * (1 if n % 2 == 0 else (n - 1) / n)]
        case Ring.name:
            return [1.0 if n == 2 else 2.0]  # to the previous and to the next node
        case RandomRing.name:
            return [per_node * remote * (1.0 if n == 2 else 2.0)]
        case Exponential.name:
            period = max(1, (n - 1).bit_length())
            return [0.0 if 1 << phase < per_node else float(per_node) for phase in range(period)]
        case Hierarchical.name:
            nodes = math.ceil(n / per_node)
            return [1.0 if nodes % 2 == 0 else (nodes - 1) / nodes]
        case Complete.name:
            return [traffic("ring", n)[1]]
    return _counted_loads(topology, n, per_node)


def _counted_loads(name: str, n: int, per_node: int) -> list[float]:
    """Return `link_loads` by counting partners on other nodes, over many steps in case the topology is random."""
    topology = topologies.create(name, n, node_of=[rank // per_node for rank in range(n)])
    periods = math.ceil(ROWS / (n * topology.period))
    loads = np.zeros(topology.period)
    for step in range(periods * topology.period):
        partners = ((rank, k) for rank in range(n) for k in topology.partners(step, rank))
        loads[step % topology.period] += sum(rank // per_node != k // per_node for rank, k in partners)
    means: list[float] = (loads / periods / math.ceil(n / per_node)).tolist()
    return means
