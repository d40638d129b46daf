"""The hierarchical exchange: average the weights inside each node, then mix the mean with that of another node.

The weights are cut into as many segments as the node has learners, and each learner averages one segment for all:

    1. mean_A[s] = mean over the learners k of this node of p_k[s]     read in place, once everyone has published
    2. mixed[s]  = (1-c) mean_A[s] + c mean_B[s]                       swapped with partner node B, if there is one
    3. w_j       = mixed, all segments                                 read in place

A learner thus reads twice the size of the model, however many learners its node has, and a node receives the model only
once. With several nodes, 1 and 2 run in the progress engine, during forward and backward. Weights on a GPU are copied
to and from the pinned shared memory, and 1 and 2 run on the CPU.
"""

from functools import partial

import torch
from torch import Tensor

from horovod_dpsgd.gossip.blocks import BLOCK_ELEMENTS, Block
from horovod_dpsgd.gossip.exchange import Exchange, as_types_of, mix_into
from horovod_dpsgd.gossip.rounding import group_threshold
from horovod_dpsgd.gossip.transports import one_sided
from horovod_dpsgd.gossip.transports.engine import ProgressEngine, describe_route
from horovod_dpsgd.gossip.transports.messages import IDLE, Job
from horovod_dpsgd.gossip.transports.staging import staging
from horovod_dpsgd.gossip.transports.window import Window
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.pytorch.tensors import difference
from horovod_dpsgd.topology import Hierarchical

PUBLISHED = 0  # the counter of steps with published weights
MIXED = 1  # the counter of steps with a mixed segment
SEGMENT_UNIT = 64  # elements; segments then consist of whole cache lines for every dtype
WEIGHTS = 0  # the area of the published weights
MEAN = 1  # the area of this learner's segment of the mean, which is mixed in place


class NodeExchange(Exchange):
    """The exchange for a `Hierarchical` topology. It needs shared memory.

    `Complete` has the same matrix on one node, and on two nodes of equal size.
    """

    def _allocate(self) -> None:
        learners = self.learners
        parameters = self.parameters
        graph = self.topology.graph
        node_of = learners.node_of if mixes_everyone(learners) else ()
        self._nodes = graph if isinstance(graph, Hierarchical) else Hierarchical(graph.size, node_of=node_of)
        if self._nodes.node_of != learners.node_of:
            raise ValueError(
                f"the topology has the learners on nodes {self._nodes.node_of}, but they are {learners.node_of}"
            )
        self._node = learners.node_of[learners.rank]
        self._locals = learners.local_ranks
        self._segments = [segment(learners, rank, parameters.numel) for rank in range(learners.size)]
        self.start, self.stop = self._segments[learners.rank]
        # A mean of 16-bit weights is kept in float32, and each learner rounds it for itself
        self._mean_dtype = torch.promote_types(parameters.dtype, torch.float32)
        width = self._mean_dtype.itemsize // parameters.dtype.itemsize
        sizes = [(parameters.numel, width * (stop - start)) for start, stop in self._segments]
        self.window = Window(learners, sizes.__getitem__, parameters.dtype)
        self.window.touch()
        self._staging = staging(parameters.device)
        if parameters.device.type == "cuda":
            self.window.pin()
        if learners.nodes > 1:
            message = self.window.areas[WEIGHTS][self.start : self.stop]
            puts = one_sided.connect(learners, message, count=1)
            self._inbox = puts.inboxes[0] if puts else torch.zeros_like(message)
            self._engine = ProgressEngine(learners, puts)
        self.route = describe_route(self.window, self._engine)
        self._waits_for = [learners.rank]  # the learners that a stall message names

    def restart(self, step: int) -> None:
        super().restart(step)
        self.window.reset({PUBLISHED: step, MIXED: step})

    def bytes_sent(self, step: int, between_nodes: bool = False) -> int:
        """Return the bytes that learners of this node read from this one, and that it sends to another node."""
        exchange = self.topology.exchange(step)
        if exchange is None:
            return 0
        share = self.stop - self.start
        others = self.learners.local_size - 1
        remote = share if self._nodes.partner_node(exchange, self._node) is not None else 0
        local = self.parameters.numel - share + others * share
        return (remote if between_nodes else local + remote) * self.parameters.dtype.itemsize

    def _free(self) -> None:
        self.window.free(self.learners)

    def _buffer(self, step: int) -> Tensor:
        return self.window.areas[WEIGHTS]  # this step begins only when all have mixed the last one's weights

    def _start(self) -> None:
        if self._staging.at_once:
            self.window.post(PUBLISHED, self._due + 1)
        exchange = self.topology.exchange(self._due)
        assert exchange is not None
        job = self._average(self._due, exchange)
        done = self._engine.submit(job).done if self._engine else lambda: next(job, None) is None
        self._transfers = {done: lambda: self._nothing_from(self._waits_for)}

    def _wait_for_others(self) -> None:
        self._staging.finish_copy_out()
        self._finish_transfers()  # the progress engine does 1 and 2; without an engine they are done here
        for k in self._locals:
            has_mixed = partial(self.window.has_reached, k, MIXED, self.step + 1)
            self.learners.wait_for(has_mixed, partial(self._nothing_from, [k]))

    def _mean_of(self, rank: int) -> Tensor:
        return self.window.area(rank, MEAN).view(self._mean_dtype)

    def _arrived(self) -> list[tuple[Tensor, Tensor]]:
        return [(self._own[slice(*self._segments[k])], self._mean_of(k)) for k in self._locals]

    def _mix_published(self, block: Block, published: list[Tensor]) -> None:
        parts = []
        for k in self._locals:
            start, stop = self._segments[k]
            low = max(block.start, start)
            high = min(block.stop, stop)
            if low < high:
                parts.append(self._mean_of(k)[low - start : high - start])
        strength = self.topology.strength(self.step)
        mean = torch.cat(parts)
        if self._rounding.is_needed:
            strength = 1.0
            mean = self._rounded_mean(mean, self._threshold(), block.start)
        mix_into(block.weights, [as_types_of(block.weights, block.split(mean)), published], [strength, 1 - strength])

    def _terms(self) -> list[tuple[Tensor, float]]:
        mean = self._staging.copy_in_joined([self._mean_of(k) for k in self._locals])
        strength = self.topology.strength(self.step)
        if self._rounding.is_needed:
            strength = 1.0
            mean = self._rounded_mean(mean, self._threshold())
        return [(mean, strength), (self._own, 1 - strength)]

    def _threshold(self) -> float:
        """Partner nodes use opposite thresholds, so that one loses by rounding what the other gains."""
        exchange = self._number(self.step)
        threshold = group_threshold(self._locals.index(self.learners.rank), len(self._locals), exchange)
        other = self._nodes.partner_node(exchange, self._node)
        return 1 - threshold if other is not None and other < self._node else threshold

    def _average(self, step: int, exchange: int) -> Job:
        """Do 1 and 2 of the module's docstring for this learner's segment.

        The mean may be overwritten: the learners that read the last one have published new weights since.
        """
        if not self._staging.at_once:
            while not self._staging.copied_out():
                yield IDLE
            self.window.post(PUBLISHED, step + 1)
        for k in self._locals:
            self._waits_for = [k]
            while not self.window.has_reached(k, PUBLISHED, step + 1):
                yield IDLE
        share = slice(self.start, self.stop)
        mean = self._mean_of(self.learners.rank)
        weights = [self.window.area(k, WEIGHTS)[share] for k in self._locals]
        for part, *terms in zip(*(area.split(BLOCK_ELEMENTS) for area in (mean, *weights)), strict=True):
            mix_into([part], [[term.to(part)] for term in terms], [1 / len(terms)] * len(terms))
        other = self._nodes.partner_node(exchange, self._node)
        if other is not None:
            yield from self._mix_with(other, step, mean)
        self.window.post(MIXED, step + 1)

    def _mix_with(self, node: int, step: int, mean: Tensor) -> Job:
        assert self._engine, "all learners are on this node"
        overlaps = self._overlaps_with(node)
        self._waits_for = list(overlaps)
        sent = mean.to(self.parameters.dtype)
        outgoing, incoming = ({k: flat[part] for k, part in overlaps.items()} for flat in (sent, self._inbox))
        yield from self._engine.messages.swap(outgoing, incoming, step)
        share = self._nodes.share_of(node, self._node)
        if sent is mean:
            mix_into([mean], [[mean], [self._inbox]], [1 - share, share])
        else:  # each node keeps what its message has lost by rounding
            mean.add_(difference(self._inbox.to(mean), sent), alpha=share)

    def _overlaps_with(self, node: int) -> dict[int, slice]:
        """Return the parts of this learner's segment by who has them on another node, which may have more learners."""
        overlaps = {}
        for rank, (start, stop) in enumerate(self._segments):
            low = max(start, self.start)
            high = min(stop, self.stop)
            if low < high and self.learners.node_of[rank] == node:
                overlaps[rank] = slice(low - self.start, high - self.start)
        return overlaps


def mixes_everyone(learners: Learners) -> bool:
    """Return whether one hierarchical exchange gives every learner the mean of all."""
    return learners.nodes == 1 or (learners.nodes == 2 and 2 * learners.local_size == learners.size)


def segment(learners: Learners, rank: int, numel: int) -> tuple[int, int]:
    """Return the segment of `numel` elements that a learner averages for its node, as (start, stop)."""
    local_rank = learners.local_rank_of(rank)
    local_size = learners.node_of.count(learners.node_of[rank])
    units = -(-numel // SEGMENT_UNIT)
    start, stop = (units * end // local_size * SEGMENT_UNIT for end in (local_rank, local_rank + 1))
    return min(numel, start), min(numel, stop)
