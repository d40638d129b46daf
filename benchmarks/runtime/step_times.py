"""Predict the seconds per training step of each algorithm, on a cluster that is described by a few numbers.

    DPSGD      max(C + d, T) + mix       the transfer T overlaps with forward and backward, mixing with nothing
    AD-PSGD    C + d + mix               a learner that would wait for the network skips the average, and its d
    SSGD       b C + max((1 - o) A, A - b C backward)     the all-reduce A overlaps with the backward pass

C: seconds of a step without communication; d: CPU time spent on messages, if there is no spare core;
b: slow-down of computation by Horovod's thread; o: share of an all-reduce that can overlap; backward: share of the
backward pass. Waiting under jitter: idling.py.
"""

from dataclasses import dataclass
from statistics import fmean

from benchmarks.runtime import idling
from benchmarks.runtime.costs import Cost, link_loads, traffic
from benchmarks.runtime.idling import Times
from horovod_dpsgd.topology import TOPOLOGIES, Complete, Hierarchical, Matching, Ring

BACKWARD = 2 / 3  # share of a step's computation, as a backward pass has twice the operations of a forward pass
NAMES = {"ssgd": "SSGD", "dpsgd": "DPSGD", "adpsgd": "AD-PSGD"}
# Averaging by `hierarchical` inside a node takes this multiple of the time with one partner. With two partners
# it takes twice as long. Both were measured with 44 MB and 4 learners: results/runtime/raw/exchange-*
HIERARCHICAL_FACTOR = 1.5


@dataclass(frozen=True)
class NodeCost:
    """The cost of work that all learners of a node do at the same time, if each has its own core.

    With r learners per core the time per byte is r times as long, and the start-up time r^exponent times: a learner
    that waits for others also waits for a core.

    Attributes:
        shape: The shape of an all-reduce, whose `cost` is per message and byte.
    """

    cost: Cost
    exponent: float = 1.0
    shape: str = ""

    def crowded(self, learners: int, cores: int) -> Cost:
        per_core = max(1.0, learners / cores)
        return Cost(self.cost.start * per_core**self.exponent, self.cost.per_byte * per_core)

    def seconds(self, nbytes: float, learners: int, cores: int) -> float:
        return self.crowded(learners, cores).seconds(nbytes, *traffic(self.shape, learners))


@dataclass
class Cluster:
    """A cluster of equal nodes.

    Attributes:
        per_node, cores: Learners per node, and the cores (or GPUs) they compute on.
        mixing: An exchange with one partner inside a node, with averaging; `mix_seconds` has the other topologies.
        node_all_reduce: An all-reduce inside a node.
        link: From a node to the others, in both directions at once, as this library's exchange uses it.
        link_all_reduce: The same link as an all-reduce uses it.
        negotiation_seconds: Before an all-reduce begins, in which Horovod negotiates which gradients are ready.
        cpu_seconds_per_byte: Computation lost for each byte that a learner sends to another node, or receives from one.
        background: Factor by which Horovod's thread slows down computation.
        overlap: Share of an all-reduce that the backward pass can hide.
    """

    per_node: int
    cores: int
    mixing: NodeCost
    node_all_reduce: NodeCost
    link: Cost
    link_all_reduce: Cost
    negotiation_seconds: float = 0.0
    cpu_seconds_per_byte: float = 0.0
    background: float = 1.0
    overlap: float = 1.0

    def mix_seconds(self, topology: str, nbytes: float, n: int) -> float:
        """Return the seconds to average a learner's weights with its partners' after they have arrived.

        Between nodes `hierarchical` averages during the step and then copies the result. The copy is assumed to cost as
        much as averaging with one partner.
        """
        times = 1.0
        if topology == Hierarchical.name and n <= self.per_node:
            times = HIERARCHICAL_FACTOR
        elif topology not in (Hierarchical.name, Complete.name):
            partners = link_loads(topology, n, per_node=1)  # for each phase
            times = max(1.0, fmean(partners))
        return self.mixing.crowded(min(n, self.per_node), self.cores).seconds(nbytes, times=times)

    def all_reduce_seconds(self, nbytes: float, n: int, shape: str) -> float:
        """Return the seconds of an all-reduce of n learners.

        Inside a node it has the shape and cost that were measured there. Between nodes it has the given shape, and each
        of its messages takes the link's start-up time.
        """
        inside = self.node_all_reduce.seconds(nbytes, min(n, self.per_node), self.cores)
        if n <= self.per_node:
            return inside
        return max(inside, self.negotiation_seconds + self.link_all_reduce.seconds(nbytes, *traffic(shape, n)))

    def transfers(self, topology: str, nbytes: float, n: int) -> list[float]:
        """Return the seconds that weights take between nodes, for each step of the topology's period."""
        if topology == Complete.name:  # an all-reduce of weights, during the whole step
            return [self.all_reduce_seconds(nbytes, n, "ring")] if n > self.per_node else [0.0]
        return [self.link.seconds(load * nbytes) if load else 0.0 for load in link_loads(topology, n, self.per_node)]

    def message_cpu_seconds(self, topology: str, nbytes: float, n: int) -> float:
        """Return the CPU time that a learner spends on messages, per step on average."""
        sent_and_received = 2 * nbytes * fmean(link_loads(topology, n, self.per_node))
        return self.cpu_seconds_per_byte * sent_and_received / min(n, self.per_node)


@dataclass(frozen=True)
class Method:
    """An algorithm and how it communicates: by the shape of an all-reduce, or by a topology."""

    algo: str
    pattern: str

    @property
    def name(self) -> str:
        """Return the name for tables: "SSGD, ring all-reduce", "DPSGD, matching"."""
        return f"{NAMES[self.algo]}, {self.pattern}" + (" all-reduce" if self.algo == "ssgd" else "")


METHODS = (
    Method("ssgd", "ring"),
    Method("ssgd", "tree"),
    Method("dpsgd", Matching.name),
    Method("dpsgd", Ring.name),
    Method("dpsgd", Hierarchical.name),
    Method("adpsgd", Matching.name),
)
# Shown only if requested
OTHER_METHODS = tuple(method for name in TOPOLOGIES if (method := Method("dpsgd", name)) not in METHODS)


def step_seconds(cluster: Cluster, method: Method, compute: float, nbytes: float, n: int, jitter: float = 0.0) -> float:
    """Return the mean seconds per step of n learners.

    Args:
        compute: Seconds of a step without communication and jitter.
        jitter: Mean random delay, in units of `compute`.
    """
    if n == 1:
        return compute * (1 + jitter)
    if method.algo == "ssgd":
        computing = compute * cluster.background
        all_reduce = cluster.all_reduce_seconds(nbytes, n, method.pattern)
        exposed = max((1 - cluster.overlap) * all_reduce, all_reduce - BACKWARD * computing)
        return computing + jitter * compute * idling.harmonic(n) + exposed
    mix = cluster.mix_seconds(method.pattern, nbytes, n)
    cpu = cluster.message_cpu_seconds(method.pattern, nbytes, n)
    if method.algo == "adpsgd":
        alone = compute * (1 + jitter) + mix
        return alone + cpu * averages_done(cluster, method, alone, nbytes, n)
    phases = [Times(compute + cpu, transfer, mix) for transfer in cluster.transfers(method.pattern, nbytes, n)]
    if jitter == 0:
        return fmean(max(times.compute, times.transfer) + mix for times in phases)
    sigma = jitter * compute / (compute + cpu)
    return fmean(idling.mean_step(method.pattern, n, sigma, times, min(n, cluster.per_node)) for times in phases)


def averages_done(cluster: Cluster, method: Method, seconds: float, nbytes: float, n: int) -> float:
    """Return the share of its averages that AD-PSGD does in steps of this duration.

    It skips averages when the network is slower than the steps. The share is 1 for algorithms that wait.
    """
    transfers = cluster.transfers(method.pattern, nbytes, n) if method.algo == "adpsgd" and n > 1 else [0.0]
    return fmean(min(1.0, seconds / transfer) if transfer else 1.0 for transfer in transfers)
