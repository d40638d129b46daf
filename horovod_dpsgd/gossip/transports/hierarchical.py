"""Average the weights inside each node, then mix that mean with the mean of another node.

    1. mean_A = mean over the learners k of node A of p_k
    2. mean_A = (1-c) mean_A + c mean_B                      for the weights that cross: see `crossing`
    3. w_j    = mean_A                                       on every learner j of node A

`NodeExchange` does this in shared memory. `node_all_reduce` has the exchanges for NCCL, and for nodes without shared
memory.
"""

from abc import abstractmethod
from functools import partial

import torch
from torch import Tensor

from horovod_dpsgd.gossip.blocks import BLOCK_ELEMENTS, Block
from horovod_dpsgd.gossip.exchange import Exchange, as_types_of, mix_into
from horovod_dpsgd.gossip.rounding import group_threshold
from horovod_dpsgd.gossip.transports.crossing import Crossing, segment
from horovod_dpsgd.gossip.transports.engine import describe_route
from horovod_dpsgd.gossip.transports.messages import IDLE, Job
from horovod_dpsgd.gossip.transports.staging import staging
from horovod_dpsgd.gossip.transports.window import Window
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.topology import Hierarchical

# The window's counters
PUBLISHED = 0  # the number of steps with published weights
MIXED = 1  # the number of steps with a mixed segment
# The window's areas
WEIGHTS = 0  # the published weights
MEAN = 1  # this learner's segment of the mean, which is mixed in place


class HierarchicalExchange(Exchange):
    """The base of the exchanges for a `Hierarchical` topology. A subclass computes the mean, and this class applies it.

    `Complete` has the same matrix on one node, and on two nodes of equal size.
    """

    @property
    def _mean_dtype(self) -> torch.dtype:
        """A mean of 16-bit weights is kept in float32, and each learner rounds it for itself."""
        return torch.promote_types(self.parameters.dtype, torch.float32)

    def _connect_nodes(self, is_pinned: bool = False) -> None:
        """Create the crossing to other nodes, with its progress engine. Collective."""
        node_of = self.learners.node_of
        graph = self.topology.graph
        if not isinstance(graph, Hierarchical):
            graph = Hierarchical(graph.size, node_of=node_of if mixes_everyone(self.learners) else ())
        if graph.node_of != node_of:
            raise ValueError(f"the topology has the learners on hosts {graph.node_of}, but they are on {node_of}")
        self._crossing = Crossing(self.learners, self.parameters, graph, is_pinned)
        self._engine = self._crossing.engine

    def bytes_sent(self, step: int, between_nodes: bool = False) -> int:
        """Return the bytes that learners of this node get from this one, and that it sends to another node."""
        exchange = self.topology.exchange(step)
        if exchange is None:
            return 0
        rank = self.learners.rank
        elements = sum(part.stop - part.start for part in self._crossing.parts(exchange, rank).values())
        if not between_nodes:
            own = self._crossing.segments[rank]
            length = own.stop - own.start
            elements += self.parameters.numel - length  # the weights, to the learners that average them
            elements += (self.learners.local_size - 1) * length  # the mean of its segment, to all others
        return elements * self.parameters.dtype.itemsize

    @abstractmethod
    def _mean_between(self, start: int, stop: int) -> Tensor:
        """Return these elements of the mixed mean, on the CPU. The caller may overwrite them."""

    @abstractmethod
    def _mean_on_device(self) -> Tensor:
        """Return the whole mixed mean, on the weights' GPU. The caller may overwrite it."""

    def _mix_published(self, block: Block, published: list[Tensor]) -> None:
        mean, strength = self._target(self._mean_between(block.start, block.stop), block.start)
        means = as_types_of(block.weights, block.split(mean))
        mix_into(block.weights, [means, published], [strength, 1 - strength])

    def _terms(self) -> list[tuple[Tensor, float]]:
        mean, strength = self._target(self._mean_on_device(), 0)
        return [(mean, strength), (self._own, 1 - strength)]

    def _target(self, mean: Tensor, start: int) -> tuple[Tensor, float]:
        """Return what the weights from element `start` on move towards, and which fraction of the way."""
        if self._rounding.is_needed:
            return self._rounded_mean(mean, self._threshold(), start), 1.0
        return mean, self.topology.strength(self.step)

    def _threshold(self) -> float:
        """Return the threshold for rounding the mean to 16 bits.

        Partner nodes use opposite thresholds, so that one loses by rounding what the other gains.
        """
        learners = self.learners
        exchange = self._number(self.step)
        threshold = group_threshold(learners.local_rank, learners.local_size, exchange)
        other = self._crossing.partner_node(exchange)
        if other is not None and other < learners.node_of[learners.rank]:
            return 1 - threshold
        return threshold


class NodeExchange(HierarchicalExchange):
    """The hierarchical exchange in shared memory, where each learner averages one segment of the weights for all.

    A learner thus reads twice the size of the model, however many learners its node has. With several nodes, the
    progress engine averages during forward and backward. Weights on a GPU are copied to and from the pinned shared
    memory, and are averaged on the CPU.
    """

    def _allocate(self) -> None:
        self.window = Window(self.learners, self._area_sizes, self.parameters.dtype)
        self.window.touch()
        self._staging = staging(self.parameters.device)
        if self.parameters.device.type == "cuda":
            self.window.pin()
        self._connect_nodes()
        self.route = describe_route(self.window, self._engine)
        self._locals = self.learners.local_ranks
        self._waits_for = [self.learners.rank]  # the learners that a stall message names

    def _area_sizes(self, rank: int) -> tuple[int, int]:
        """Return the sizes of a learner's two areas, in elements of the weights' dtype."""
        its = segment(self.learners, rank, self.parameters.numel)
        width = self._mean_dtype.itemsize // self.parameters.dtype.itemsize
        return self.parameters.numel, width * (its.stop - its.start)

    def restart(self, step: int) -> None:
        super().restart(step)
        self.window.reset({PUBLISHED: step, MIXED: step})

    def _free(self) -> None:
        self._crossing.free()
        self.window.free(self.learners)

    def _buffer(self, step: int) -> Tensor:
        return self.window.areas[WEIGHTS]  # this step begins only when all have mixed the last one's weights

    def _start(self) -> None:
        if self._staging.at_once:
            self.window.post(PUBLISHED, self._due + 1)
        job = self._average(self._due, self._number(self._due))
        if self._engine:
            done = self._engine.submit(job).done
        else:  # the job then advances while this learner waits for it
            done = partial(_advance, job)
        self._transfers = {done: lambda: self._nothing_from(self._waits_for)}

    def _average(self, step: int, exchange: int) -> Job:
        """Return the job that does 1 and 2 of the module's docstring for this learner's segment.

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

        rank = self.learners.rank
        own = self._crossing.segments[rank]
        mean = self._mean_of(rank)
        _average_into(mean, [self.window.area(k, WEIGHTS)[own] for k in self._locals])

        self._waits_for = list(self._crossing.parts(exchange, rank))
        yield from self._crossing.average_(mean, own.start, step, exchange)
        self.window.post(MIXED, step + 1)

    def _wait_for_others(self) -> None:
        self._staging.finish_copy_out()
        self._finish_transfers()
        for k in self._locals:
            has_mixed = partial(self.window.has_reached, k, MIXED, self.step + 1)
            self.learners.wait_for(has_mixed, partial(self._nothing_from, [k]))

    def _mean_of(self, rank: int) -> Tensor:
        """Return a learner's segment of the mean, without copying it."""
        return self.window.area(rank, MEAN).view(self._mean_dtype)

    def _arrived(self) -> list[tuple[Tensor, Tensor]]:
        return [(self._own[self._crossing.segments[k]], self._mean_of(k)) for k in self._locals]

    def _mean_between(self, start: int, stop: int) -> Tensor:
        pieces = []
        for k in self._locals:
            its = self._crossing.segments[k]
            if its.start < stop and start < its.stop:
                pieces.append(self._mean_of(k)[max(0, start - its.start) : stop - its.start])
        return torch.cat(pieces)

    def _mean_on_device(self) -> Tensor:
        return self._staging.copy_in_joined([self._mean_of(k) for k in self._locals])


def _average_into(mean: Tensor, tensors: list[Tensor]) -> None:
    """Write the mean of flat tensors to `mean`, in blocks that stay in the processor's cache."""
    coefficients = [1 / len(tensors)] * len(tensors)
    for start in range(0, len(mean), BLOCK_ELEMENTS):
        block = slice(start, start + BLOCK_ELEMENTS)
        terms = [[tensor[block].to(mean)] for tensor in tensors]
        mix_into([mean[block]], terms, coefficients)


def _advance(job: Job) -> bool:
    """Continue a job until it has to wait. Return whether it has ended."""
    return next(job, None) is None


def mixes_everyone(learners: Learners) -> bool:
    """Return whether one hierarchical exchange gives every learner the mean of all."""
    return learners.nodes == 1 or (learners.nodes == 2 and 2 * learners.local_size == learners.size)
