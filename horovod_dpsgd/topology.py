"""Topologies: the mixing matrix T_t of DPSGD for each step t (Lian et al. 2017; the paper's footnote 2).

Every T_t is symmetric and doubly stochastic, so two learners read each other, and mixing keeps the mean of the weights
(eq. 3). It depends on (seed, t) alone, so all learners know it without a message.
"""

from __future__ import annotations

import copy
import functools
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence

import numpy as np

DRAWN_AT_ONCE = 64  # steps' permutations, or partners


class Topology(ABC):
    """The base class of topologies, which decide which learners average their weights in each step.

    A topology gives a mixing matrix T_t for each step t. The matrix must be symmetric and doubly stochastic, and may
    depend only on the seed and the step. To write your own, subclass this class, set `name`, and implement `row`.

    Args:
        size: The number of learners, n.
        seed: The seed from which random matrices are drawn. It must be the same on all learners.
    """

    name: str
    relabelled = False  # whether T_t is one fixed matrix whose learners are permuted at random
    local_steps = 1  # steps per exchange
    summed = False  # whether sums of weights are sent, which must not be rounded

    def __init__(self, size: int, seed: int = 0) -> None:
        if size < 1:
            raise ValueError(f"a topology needs at least one learner, not {size}")
        self.size = size
        self.seed = seed

    @abstractmethod
    def row(self, step: int, rank: int) -> dict[int, float]:
        """Return one learner's row of the mixing matrix, as a dictionary from each learner k to T_t[rank, k].

        Include the learner's own entry, and leave out zeros. The values must add up to 1.

        Args:
            step: The step t, counted from 0.
            rank: The index of the learner, from 0 to n - 1.
        """

    @property
    def graph(self) -> Topology:
        """The topology whose exchanges take place: this one, or the one inside a `Lazy` topology."""
        return self

    @property
    def period(self) -> int:
        """The number of steps after which the matrices repeat. It is 1 if each step draws a random matrix."""
        return 1

    def exchange(self, step: int) -> int | None:
        """Return the index of the exchange at `step`, counted from 0, or None if this step has no exchange."""
        return step

    def strength(self, step: int) -> float:
        """Return gamma, the fraction of the way that the weights move to the average by T_t; 1 is all of it."""
        return 1.0

    def partners(self, step: int, rank: int) -> list[int]:
        """Return the learners that `rank` exchanges weights with at `step`."""
        return [k for k in self.row(step, rank) if k != rank]

    def partner(self, step: int, rank: int) -> int | None:
        """Return one partner, drawn uniformly by (seed, step, rank); None if there is none."""
        partners = self.partners(step, rank)
        if len(partners) < 2:
            return next(iter(partners), None)
        drawn = _fractions(self.seed, rank, step // DRAWN_AT_ONCE)[step % DRAWN_AT_ONCE]
        return partners[int(drawn * len(partners))]

    def matrix(self, step: int) -> np.ndarray:
        """Return the mixing matrix of `step`, as an array of shape [n, n]."""
        matrix = np.zeros((self.size, self.size))
        for rank in range(self.size):
            for k, weight in self.row(step, rank).items():
                matrix[rank, k] = weight
        return matrix

    def expected_gram(self) -> np.ndarray:
        """Return the exact expectation E[T'T] over this topology's matrices, [n, n].

        If learners are permuted at random, all diagonal entries are equal, and all others, so the trace determines it.
        """
        n = self.size
        if self.relabelled and n > 1:
            diagonal = np.trace(self.matrix(0).T @ self.matrix(0)) / n
            other = (1 - diagonal) / (n - 1)
            return np.full((n, n), other) + (diagonal - other) * np.eye(n)
        return np.mean([self.matrix(t).T @ self.matrix(t) for t in range(self.period)], axis=0)

    def consensus_contraction(self) -> float:
        """Return the fraction of the variance between learners that is expected to remain after one mixing step.

        Smaller values mean faster mixing. This is the worst case over all weights: the second largest eigenvalue of
        E[T'T]. For random matchings of an even number n of learners, it is 1/2 - 1/(2(n-1)). For a ring, it is the
        square of (1 + 2 cos(2 pi/n))/3.
        """
        return second_eigenvalue(self.expected_gram())

    def spectral_gap(self) -> float:
        """Return `1 - sqrt(consensus_contraction())`. For a constant matrix, that is 1 minus its second eigenvalue."""
        return 1.0 - float(np.sqrt(self.consensus_contraction()))

    def permutation(self, step: int) -> list[int]:
        """Return a uniformly random permutation of the learners for (seed, step)."""
        return _permutations(self.size, self.seed, step // DRAWN_AT_ONCE)[step % DRAWN_AT_ONCE]


@functools.lru_cache(maxsize=8)  # a new generator every step would cost more than the rest of a small exchange
def _permutations(size: int, seed: int, block: int) -> list[list[int]]:
    """Return the permutations of the DRAWN_AT_ONCE steps from DRAWN_AT_ONCE x `block` on."""
    orders = np.tile(np.arange(size), (DRAWN_AT_ONCE, 1))
    drawn: list[list[int]] = np.random.default_rng((seed, block)).permuted(orders, axis=1).tolist()
    return drawn


@functools.lru_cache(maxsize=8)
def _fractions(seed: int, rank: int, block: int) -> list[float]:
    """Return a learner's uniform numbers in [0, 1) for the steps from DRAWN_AT_ONCE x `block` on.

    NumPy pads keys with zeros. Since block + 1 is never 0, no key equals one of `_permutations`.
    """
    drawn: list[float] = np.random.default_rng((seed, rank, block + 1)).random(DRAWN_AT_ONCE).tolist()
    return drawn


def second_eigenvalue(symmetric: np.ndarray) -> float:
    """Return the second largest absolute eigenvalue of a symmetric stochastic matrix; 0 for a single learner."""
    magnitudes = np.sort(np.abs(np.linalg.eigvalsh(symmetric)))
    return float(magnitudes[-2]) if len(magnitudes) > 1 else 0.0


class Matching(Topology):
    """A random perfect matching each step: everyone averages with one random partner.

    This is the paper's topology (Section 4, after its reference 59). For odd n one random learner has no partner.
    """

    name = "matching"
    relabelled = True

    def row(self, step: int, rank: int) -> dict[int, float]:
        order = self.permutation(step)
        other = order.index(rank) ^ 1
        return {rank: 0.5, order[other]: 0.5} if other < self.size else {rank: 1.0}


class Ring(Topology):
    """Everyone averages with the left and the right neighbor on a fixed ring, a third each (n = 2: halves)."""

    name = "ring"

    def row(self, step: int, rank: int) -> dict[int, float]:
        return _thirds(rank, (rank - 1) % self.size, (rank + 1) % self.size)


class RandomRing(Topology):
    """The ring over a random permutation of the learners, a new one each step (Cui et al. 2021, arXiv 2110.11199)."""

    name = "random-ring"
    relabelled = True

    def row(self, step: int, rank: int) -> dict[int, float]:
        order = self.permutation(step)
        place = order.index(rank)
        return _thirds(rank, order[place - 1], order[(place + 1) % self.size])


def _thirds(rank: int, left: int, right: int) -> dict[int, float]:
    if left == right:  # one or two learners
        return {rank: 0.5, left: 0.5} if left != rank else {rank: 1.0}
    return {rank: 1 / 3, left: 1 / 3, right: 1 / 3}


class Complete(Topology):
    """Everyone averages with everyone: w_s = w_a, as in the paper's MNIST experiment (Section 2.2)."""

    name = "complete"

    def row(self, step: int, rank: int) -> dict[int, float]:
        return dict.fromkeys(range(self.size), 1 / self.size)


class Exponential(Topology):
    """One partner, 2^k away, k = t mod log2(n): the edges of a hypercube, one dimension a step.

    The partner is rank XOR 2^k, not rank + 2^k as in the directed one-peer graph (Ying et al. 2021), so that T_t is
    symmetric. If n is a power of two, log2(n) steps average exactly; otherwise some learners have no partner in a step.
    """

    name = "exponential"

    @property
    def period(self) -> int:
        return max(1, (self.size - 1).bit_length())

    def row(self, step: int, rank: int) -> dict[int, float]:
        other = rank ^ (1 << step % self.period)
        return {rank: 0.5, other: 0.5} if other < self.size else {rank: 1.0}


class Doubling(Topology):
    """Fixed partners in turn, at doubling distances: learner j meets d - j mod n, for d = 1, 3, 7, 15, ...

    Random pairs often average with a learner whose weights they have just received through a third. These rarely do.
    For even n they form a Knödel graph, and if n is a power of two, each period of log2(n) steps averages exactly. For
    odd n one learner has no partner in each step.

    With `compression=N`, each share of the weights meets every distance in turn. In a fixed group, the few partners
    can afford the better codec (see `gossip.codecs.signs`).
    """

    name = "doubling"

    @property
    def period(self) -> int:
        # With odd n, one more distance makes up for the learners that have sat out
        return self.size.bit_length() - 1 + self.size % 2

    def row(self, step: int, rank: int) -> dict[int, float]:
        distance = 2 ** (step % self.period + 1) - 1
        other = (distance - rank) % self.size
        return {rank: 0.5, other: 0.5} if other != rank else {rank: 1.0}


class Hierarchical(Topology):
    """All learners of a host average, and hosts average in random pairs, new ones each step.

    T_t = P M_t P. P averages inside the hosts. M_t averages pairs of learners of two matched hosts, as many pairs as
    the smaller host has learners. So T_t is doubly stochastic if hosts differ in size, too: with a and b learners the
    first host moves by the share min(a, b) / 2a towards the second. A host without a partner keeps its own mean.

    If it is `compressed`, T_t applies to one share of the weights, and the others are mixed by P alone.

    Args:
        size: The number of learners.
        seed: The seed of the pairs of hosts.
        node_of: The number, 0 to N-1, of every learner's host. If it is not given, all are on one.
    """

    name = "hierarchical"
    summed = True
    _shares = 1  # see `shares_of`

    def __init__(self, size: int, seed: int = 0, node_of: Sequence[int] = ()) -> None:
        super().__init__(size, seed)
        self.node_of = tuple(node_of) or (0,) * size
        if len(self.node_of) != size or set(self.node_of) != set(range(max(self.node_of) + 1)):
            raise ValueError(f"hosts {self.node_of} are not 0 to N-1 for each of {size} learners")
        self.nodes = Matching(max(self.node_of) + 1, seed)

    def compressed(self, ratio: float) -> Hierarchical:
        """Return a copy whose nodes exchange at most 1/`ratio` of the weights in a step."""
        topology = copy.copy(self)
        topology._shares = math.ceil(ratio)
        return topology

    def partner_node(self, step: int, node: int) -> int | None:
        """Return the node that `node` averages with at `step`; None if there is none."""
        return next(iter(self.nodes.partners(step, node)), None)

    def share_of(self, other: int, node: int) -> float:
        """Return the weight of the mean of node `other` in the result of `node`, when the two average."""
        return self._weight(node, other) * self.node_of.count(other)

    def row(self, step: int, rank: int) -> dict[int, float]:
        return self._row(self.node_of[rank], self.partner_node(step, self.node_of[rank]))

    def _weight(self, node: int, other: int) -> float:
        """Return T_t[j,k] for learners j and k on two nodes that average."""
        a = self.node_of.count(node)
        b = self.node_of.count(other)
        return min(a, b) / (2 * a * b)

    def _row(self, node: int, other: int | None) -> dict[int, float]:
        across = 0.0 if other is None else self.share_of(other, node)
        weights = {node: (1 - across) / self.node_of.count(node)}
        if other is not None:
            weights[other] = self._weight(node, other)
        return {k: weights[its] for k, its in enumerate(self.node_of) if its in weights}

    def expected_gram(self) -> np.ndarray:
        """Return the exact E[T'T], [n, n]: a sum over pairs of nodes, which do not overlap, by their probability."""
        count = self.nodes.size
        matched = 1 / (count - 1 + count % 2) if count > 1 else 0.0  # the probability of any one pair of nodes
        pairs = [matched * self._gram(a, b) for a in range(count) for b in range(count) if a != b]
        alone = [(1 - matched * (count - 1)) * self._gram(node, None) for node in range(count)]
        return np.sum(pairs + alone, axis=0)

    def _gram(self, node: int, other: int | None) -> np.ndarray:
        """Return what the rows of one node, matched with another, add to T'T."""
        row = np.zeros(self.size)
        for k, weight in self._row(node, other).items():
            row[k] = weight
        return self.node_of.count(node) * np.outer(row, row)


class Lazy(Topology):
    """Another topology whose matrices T_s mix only at every H-th step, or only in part.

        T'_t = (1 - gamma_t) I + gamma_t T_s     t = H - 1, 2H - 1, ...; s = 0, 1, ...
        T'_t = I                                 at all other steps

    H = 1 / gamma = 1 is the other topology itself. The mean of the weights stays, as T' is doubly stochastic too.
    """

    def __init__(self, graph: Topology, local_steps: int = 1, strength: float | Callable[[int], float] = 1.0) -> None:
        """Wrap a topology.

        Args:
            local_steps: H, the steps from one average to the next.
            strength: The mixing strength gamma, in (0, 1], or a function of the step, equal on all learners.
        """
        if local_steps < 1:
            raise ValueError(f"local_steps must be 1 or more, not {local_steps}")
        if not callable(strength) and not 0 < strength <= 1:
            raise ValueError(f"the mixing strength must be above 0, and 1 at most, not {strength}")
        super().__init__(graph.size, graph.seed)
        self.name = graph.name
        self.summed = graph.summed
        self.local_steps = local_steps
        self._graph = graph
        self._strength = strength

    @property
    def graph(self) -> Topology:
        return self._graph

    @property
    def period(self) -> int:
        return self.local_steps * self._graph.period

    def exchange(self, step: int) -> int | None:
        count, rest = divmod(step + 1, self.local_steps)
        return None if rest else count - 1

    def strength(self, step: int) -> float:
        return self._strength(step) if callable(self._strength) else self._strength

    def row(self, step: int, rank: int) -> dict[int, float]:
        exchange = self.exchange(step)
        if exchange is None:
            return {rank: 1.0}
        row = self._graph.row(exchange, rank)
        strength = self.strength(step)
        return row if strength == 1 else {k: (k == rank) * (1 - strength) + strength * row[k] for k in row}

    def partners(self, step: int, rank: int) -> list[int]:
        # Not through `row`: estimates of the traffic look ahead, and a schedule of strengths may end with the run
        exchange = self.exchange(step)
        if exchange is None:
            return []
        return [k for k in self._graph.row(exchange, rank) if k != rank]

    def partner(self, step: int, rank: int) -> int | None:
        exchange = self.exchange(step)
        return None if exchange is None else self._graph.partner(exchange, rank)

    def expected_gram(self) -> np.ndarray:
        """Raise NotImplementedError: only `graph`, the topology inside, knows it."""
        raise NotImplementedError(f"ask topology {self.name} itself, without local steps and mixing strength")


def lazy(graph: Topology, local_steps: int, strength: float | Callable[[int], float]) -> Topology:
    """Return `graph` itself if every step mixes fully, else a `Lazy` topology around it."""
    return graph if local_steps == 1 == strength else Lazy(graph, local_steps, strength)


def shares_of(topology: Topology) -> int:
    """Return the number of parts of the weights that take turns to cross between nodes."""
    graph = topology.graph
    return graph._shares if isinstance(graph, Hierarchical) else 1


class Present(Topology):
    """A topology over those of `size` places that have a learner. With all of them it is the topology itself.

    Attributes:
        places: Those places, in order.
    """

    def __init__(self, graph: Topology) -> None:
        super().__init__(graph.size, graph.seed)
        self.name = graph.name
        self.summed = graph.summed
        self._kind = type(graph)
        self.places = list(range(graph.size))

    @property
    def period(self) -> int:
        if self._kind is Doubling:  # the codec has fitted the order of its shares to this period
            return Doubling(self.size).period
        return self._kind(len(self.places), self.seed).period

    def row(self, step: int, rank: int) -> dict[int, float]:
        if rank not in self.places:
            return {rank: 1.0}
        if self._kind is Doubling:
            step %= self.period
        row = self._kind(len(self.places), self.seed).row(step, self.places.index(rank))
        return {self.places[k]: share for k, share in row.items()}


def is_doubling(topology: Topology) -> bool:
    """Return whether the partners are those of `Doubling`. The name does not tell, since a user's class may have it."""
    graph = topology.graph
    kind = graph._kind if isinstance(graph, Present) else type(graph)
    return kind is Doubling


def restrict(topology: Topology, places: Iterable[int]) -> None:
    """Choose partners among `places` from now on. A user's own topology keeps its matrices."""
    if isinstance(topology.graph, Present):
        topology.graph.places = sorted(places)


AUTO = "auto"  # stands for one of the TOPOLOGIES: see `algorithms.traffic.auto_topology`
TOPOLOGIES: dict[str, type[Topology]] = {
    topology.name: topology for topology in (Matching, Ring, RandomRing, Complete, Exponential, Doubling, Hierarchical)
}


def create(name: str, size: int, seed: int = 0, node_of: Sequence[int] = ()) -> Topology:
    """Make the topology called `name`, such as "matching".

    Raises ValueError, which lists the known names, if there is no such topology.

    Args:
        node_of: Every learner's node, for `hierarchical`.
    """
    if name not in TOPOLOGIES:
        raise ValueError(f"unknown topology {name!r}: choose one of {', '.join(TOPOLOGIES)}")
    if name == Hierarchical.name:
        return Hierarchical(size, seed, node_of)
    return TOPOLOGIES[name](size, seed)
