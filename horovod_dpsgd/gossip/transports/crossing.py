"""Average the means of two nodes: which part crosses the link in an exchange, and which learners carry it.

The weights are cut into as many segments as a node has learners. Where the segments of two learners on partner nodes
overlap, these two swap their nodes' means. With `compression=N` each overlap is cut into N shares, which take turns:

    node A, 2 learners    |         0         |         1         |
    node B, 1 learner     |                   2                   |
    N = 2, exchange 0     |#########.         |#########.         |
    N = 2, exchange 1     |         .#########|         .#########|

Both nodes average the same weights, so the mean of all learners is kept. Nothing is rounded, and there is no state.
"""

import math
from collections.abc import Mapping

import torch
from torch import Tensor

from horovod_dpsgd.gossip.exchange import looks_finite, mix_into
from horovod_dpsgd.gossip.transports import one_sided
from horovod_dpsgd.gossip.transports.engine import ProgressEngine
from horovod_dpsgd.gossip.transports.messages import Job
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import FlatParameters
from horovod_dpsgd.pytorch.tensors import difference
from horovod_dpsgd.topology import Hierarchical, shares_of

SEGMENT_UNIT = 64  # elements; segments then consist of whole cache lines for every dtype


class Crossing:
    """This learner's part in the exchanges between nodes. Creating one is collective.

    Args:
        learners: All ranks of the job.
        parameters: The layout of the weights.
        topology: Which nodes are partners, and into how many shares the weights are cut.
        is_pinned: Whether a GPU reads what is received.

    Attributes:
        segments: The elements of the flat weights that each learner is responsible for, by rank.
        capacity: The most elements that this learner sends in one exchange.
        engine: Moves the messages. It is None if there is only one node. The exchange must close it.
        received: The partner node's means from the last `swap`, by the rank that has sent them.
    """

    def __init__(
        self, learners: Learners, parameters: FlatParameters, topology: Hierarchical, is_pinned: bool = False
    ) -> None:
        self._learners = learners
        self._topology = topology
        self._dtype = parameters.dtype
        self._node = learners.node_of[learners.rank]
        self.segments = [segment(learners, rank, parameters.numel) for rank in range(learners.size)]
        self.capacity = max(self._capacity_for(node) for node in range(learners.nodes))
        self.received: dict[int, Tensor] = {}
        self.engine: ProgressEngine | None = None
        if learners.nodes == 1:
            return
        like = torch.empty(self.capacity, dtype=self._dtype, device="meta")
        puts = one_sided.connect(learners, like, count=1, is_pinned=is_pinned)
        if puts:
            self._inbox = puts.inboxes[0]
        else:
            self._inbox = torch.zeros_like(like, device="cpu", pin_memory=is_pinned)
        self.engine = ProgressEngine(learners, puts)

    def partner_node(self, exchange: int) -> int | None:
        """Return the node that this one averages with in an exchange, or None."""
        return self._topology.partner_node(exchange, self._node)

    def parts(self, exchange: int, rank: int) -> dict[int, slice]:
        """Return the elements that a learner of this node swaps in an exchange, by the rank of its partner."""
        node = self.partner_node(exchange)
        if node is None:
            return {}
        shares = shares_of(self._topology)
        turn = exchange % shares
        parts = {}
        for partner, overlap in self._overlaps(rank, node).items():
            start = overlap.start + len(overlap) * turn // shares
            stop = overlap.start + len(overlap) * (turn + 1) // shares
            if start < stop:
                parts[partner] = slice(start, stop)
        return parts

    def parts_of_node(self, exchange: int) -> list[tuple[int, slice]]:
        """Return all elements that this node swaps in an exchange, each with the local rank of its learner."""
        parts = []
        for local_rank, rank in enumerate(self._learners.local_ranks):
            for part in self.parts(exchange, rank).values():
                parts.append((local_rank, part))
        return parts

    def swap(self, outgoing: Mapping[int, Tensor], step: int) -> Job:
        """Return the job that sends this learner's `parts` of the mean, in host memory, and fills `received`."""
        self.received = {}
        if not outgoing:
            return
        assert self.engine is not None
        incoming = views_like(outgoing, self._inbox)
        yield from self.engine.messages.swap(outgoing, incoming, step)
        for partner, other_mean in incoming.items():
            # The exchange tests a sample of all weights, which could miss a small share that is not finite
            if shares_of(self._topology) == 1 or looks_finite(other_mean, outgoing[partner]):
                self.received[partner] = other_mean

    def mix_(self, mean: Tensor, other_mean: Tensor, exchange: int) -> None:
        """Move a part of this node's mean towards the partner node's, in place."""
        other_node = self.partner_node(exchange)
        assert other_node is not None
        weight = self._topology.share_of(other_node, self._node)
        if mean.dtype == self._dtype:
            mix_into([mean], [[mean], [other_mean]], [1 - weight, weight])
        else:  # each node keeps what its message has lost by rounding to 16 bits
            sent = mean.to(self._dtype)
            mean.add_(difference(other_mean.to(mean), sent), alpha=weight)

    def average_(self, mean: Tensor, first: int, step: int, exchange: int) -> Job:
        """Return the job that swaps and mixes this learner's parts of a mean in host memory.

        Args:
            mean: The node's mean, or a piece of it that includes this learner's segment.
            first: The index of its first element in the flat weights.
            step: The step that mixes the result.
            exchange: The number of the exchange.
        """
        parts = self.parts(exchange, self._learners.rank)
        views = {partner: mean[part.start - first : part.stop - first] for partner, part in parts.items()}
        yield from self.swap({partner: view.to(self._dtype) for partner, view in views.items()}, step)
        for partner, other_mean in self.received.items():
            self.mix_(views[partner], other_mean, exchange)

    def free(self) -> None:
        """Release the inbox. A closed exchange may live on."""
        self.received = {}
        self._inbox = torch.empty(0)

    def _overlaps(self, rank: int, node: int) -> dict[int, range]:
        """Return the pieces of a learner's segment, by who has them on another node, which may have more learners."""
        own = self.segments[rank]
        overlaps = {}
        for partner, other in enumerate(self.segments):
            overlap = range(max(own.start, other.start), min(own.stop, other.stop))
            if overlap and self._learners.node_of[partner] == node:
                overlaps[partner] = overlap
        return overlaps

    def _capacity_for(self, node: int) -> int:
        if node == self._node:
            return 0
        overlaps = self._overlaps(self._learners.rank, node).values()
        return sum(math.ceil(len(overlap) / shares_of(self._topology)) for overlap in overlaps)


def segment(learners: Learners, rank: int, numel: int) -> slice:
    """Return the segment of `numel` elements that a learner is responsible for in its node."""
    local_rank = learners.local_rank_of(rank)
    local_size = learners.node_of.count(learners.node_of[rank])
    units = math.ceil(numel / SEGMENT_UNIT)
    start = units * local_rank // local_size * SEGMENT_UNIT
    stop = units * (local_rank + 1) // local_size * SEGMENT_UNIT
    return slice(min(numel, start), min(numel, stop))


def views_like(tensors: Mapping[int, Tensor], buffer: Tensor) -> dict[int, Tensor]:
    """Return consecutive views of a flat buffer, with the keys and the lengths of `tensors`."""
    lengths = [len(tensor) for tensor in tensors.values()]
    views = buffer[: sum(lengths)].split(lengths)
    return dict(zip(tensors, views, strict=True))
