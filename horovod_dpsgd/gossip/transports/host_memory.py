"""The exchange with the few partners of a topology through host memory: pairwise, without a barrier.

Partners on this node are read in place, in shared memory. All others get the weights during forward and backward:
by one-sided MPI, or else as messages.

A learner that shares memory has two areas in the window, for the weights of even and of odd steps. It waits for two
events only: its partners of step t have published their weights of t, and its partners of step t-2 have mixed the
weights of t-2, whose area is written next. Neither event depends on a later step of any learner, so waits cannot form a
cycle.
"""

import logging
from functools import partial

import torch
from torch import Tensor

from horovod_dpsgd.gossip.transports import one_sided
from horovod_dpsgd.gossip.transports.engine import ProgressEngine, describe_route
from horovod_dpsgd.gossip.transports.partners import PartnerExchange
from horovod_dpsgd.gossip.transports.staging import staging
from horovod_dpsgd.gossip.transports.window import Window
from horovod_dpsgd.job.waiting import UNEQUAL
from horovod_dpsgd.system.once import Once
from horovod_dpsgd.topology import TOPOLOGIES

log = logging.getLogger(__name__)
_warn_once = Once(log.warning)

# The window's counters: the last step whose weights are published, the number of steps mixed, and whether this learner
# has left the exchange.
PUBLISHED = 0
MIXED = 1
LEFT = 2


class HostMemoryExchange(PartnerExchange):
    """The exchange by shared memory and by messages, under MPI and under torch.distributed.

    With a GPU, `publish` starts the copy to host memory. The progress engine sends the copy when it is complete.
    Partners on this node are told in `mix`, when the host has queued the rest of the step, so a straggler delays them
    more than on CPUs.
    """

    def _allocate(self) -> None:
        learners = self.learners
        parameters = self.parameters
        areas = min(2, learners.local_size)  # messages need only one: their step ends when they are sent
        self.window = Window(learners, lambda _: [self._size_with_header] * areas, self.codec.dtype, is_required=False)
        if self.window.problem and learners.rank == 0:
            _warn_once("weights are exchanged by messages, which is slower, because %s", self.window.problem)
        self._inboxes: list[Tensor] = []
        if learners.nodes > 1 or self.window.problem:
            self._start_engine()
        self.route = describe_route(self.window, self._engine)
        self._staging = staging(parameters.device)
        if learners.size > 1:
            self.window.touch()
            if parameters.device.type == "cuda":
                self.window.pin()

    def _start_engine(self) -> None:
        """Start the thread for partners outside the shared memory. It uses Put if it can, and else messages."""
        puts = None
        count = self._most_partners_away()
        if count is not None:
            is_pinned = self.parameters.device.type == "cuda"
            puts = one_sided.connect(self.learners, self.window.areas[0], count, is_pinned)
        if puts:
            self._inboxes = puts.inboxes
        self._engine = ProgressEngine(self.learners, puts)

    def _most_partners_away(self) -> int | None:
        """Return the most partners on other nodes in any step, or None if unknown. An MPI window cannot grow later."""
        graph = self.topology.graph
        learners = self.learners
        if self.window.problem or graph.summed or type(graph) not in TOPOLOGIES.values():
            return None
        if graph.relabelled:  # this learner may get any row of the matrix, with all its partners on other nodes
            return max(len(graph.partners(0, rank)) for rank in range(graph.size))
        most = 0
        for step in range(graph.period):
            away = learners.on_other_nodes(graph.partners(step, learners.rank))
            most = max(most, len(away))
        return most

    def restart(self, step: int) -> None:
        super().restart(step)
        self._readers: dict[int, list[int]] = {}  # by step: the partners on this node that may still read its weights
        self._received: dict[int, Tensor] = {}  # the messages of the other partners, by rank
        self.window.reset({PUBLISHED: step - 1, MIXED: step, LEFT: 0})

    def settle(self) -> None:
        self.publish()  # or partners would wait for this step's weights
        self._post_published()
        self._finish_transfers()

    def close(self) -> None:
        self.publish()
        self._post_published()
        self.window.post(LEFT, 1)  # a learner that waits for a later step of this one then raises an error
        super().close()

    def _free(self) -> None:
        self._partner_weights = {}
        self._received = {}
        self._inboxes = []
        self.window.free(self.learners)

    # Publishing

    def _area(self, rank: int, step: int) -> Tensor:
        return self.window.area(rank, step % len(self.window.areas))

    def _buffer(self, step: int) -> Tensor:
        # This step's area is reused, so wait for the partners that may still be reading its old weights
        old_steps = [old for old in self._readers if old <= step - 2]
        for old in old_steps:
            for k in self._readers.pop(old):
                self.learners.wait_for(partial(self._has_mixed, k, old), partial(self._stalled_on_node, k))
        return self._area(self.learners.rank, step)[: self.codec.numel]

    def _start(self) -> None:
        step = self._due
        rank = self.learners.rank
        self._row = self.topology.row(step, rank)
        area = self._area(rank, step)
        self._write_rate(area)

        # Partners on this node read the area in place. The engine sends it to all others
        self._readers[step] = [k for k in self._row if k != rank and k in self.window.ranks]
        away = sorted(self._row.keys() - self.window.ranks)
        while len(self._inboxes) < len(away):  # only with messages: the inboxes for Put exist from the start
            self._inboxes.append(torch.empty_like(area, pin_memory=self.parameters.device.type == "cuda"))
        self._received = dict(zip(away, self._inboxes, strict=False))
        if self._engine and away:
            swap = self._engine.swap(area, self._received, step, self._staging.copied_out)
            self._transfers = {swap.done: lambda: self._nothing_from(away)}
        if self._staging.at_once:  # a copy from a GPU is still under way
            self._post_published()

    def _post_published(self) -> None:
        """Wait until the weights of this step are in host memory, then let partners on this node read them."""
        self._staging.finish_copy_out()
        self.window.post(PUBLISHED, self._due)

    # Mixing

    def _wait_for_others(self) -> None:
        self._post_published()  # before waiting, or two partners would wait for each other; a GPU computes meanwhile
        near = self._readers[self.step]
        for k in near:
            self.learners.wait_for(partial(self._has_published, k), partial(self._stalled_on_node, k))
        self._finish_transfers()
        messages = {k: self._area(k, self.step) for k in near} | self._received
        weights = self._staging.copy_in([message[: self.codec.numel] for message in messages.values()])
        self._partner_weights = dict(zip(messages, weights, strict=True))
        self._observe(messages)

    def _end(self) -> None:
        self.window.post(MIXED, self.step)

    # Waiting

    def _has_published(self, k: int) -> bool:
        """Return whether a partner on this node has published for this step. Raises RuntimeError if it has left."""
        if self.window.counters(k)[LEFT]:
            published = self.window.counters(k)[PUBLISHED]  # read again after `LEFT`, so that it is final
            if published < self.step:
                raise RuntimeError(
                    f"learner {k} has left after {published} steps, but learner {self.learners.rank} continues with "
                    f"step {self.step + 1}: all must take the same number of steps. {UNEQUAL}"
                )
        return self.window.has_reached(k, PUBLISHED, self.step)

    def _has_mixed(self, k: int, step: int) -> bool:
        """Return whether a partner on this node has finished reading the weights of a step."""
        _, mixed, left, *_ = self.window.counters(k)
        return mixed > step or bool(left) or self.window.has_ended(k)

    def _stalled_on_node(self, k: int) -> str:
        return f"{self._here()}: the last weights from learner {k} are of step {self.window.counters(k)[PUBLISHED]}"
