"""The exchange of an elastic job: mix with the partners that are connected.

Each learner draws its partners among those that it sees training. After a death or a join learners may disagree on
that for a step, and so on T. Both learners of a pair therefore use the smaller of their T[j,k] and T[k,j], or 0 if
nothing comes, and add the rest to T[j,j]. So mixing still keeps their sum.
"""

import logging
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import cast

import torch
from torch import Tensor

from horovod_dpsgd.gossip.transports.partners import PartnerExchange
from horovod_dpsgd.gossip.transports.staging import staging
from horovod_dpsgd.job.elastic.health import Survey, start_survey
from horovod_dpsgd.job.elastic.learners import ElasticLearners
from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.peer import Peer
from horovod_dpsgd.job.elastic.swap import WEIGHTS, Swap
from horovod_dpsgd.topology import restrict

log = logging.getLogger(__name__)

TIMING_WINDOW = 20  # exchanges. The median of their times is not moved by an evaluation or a checkpoint
# A busy host slows any learner for a while, so a straggler must be slow in this many medians in a row, and this long
MIN_SLOW_WINDOWS = 3
MIN_SLOW_SECONDS = 10.0
# by which a straggler's step exceeds the usual one
MIN_SLOWDOWN = 1.5
MIN_LAG_SECONDS = 0.02


class ElasticExchange(PartnerExchange):
    """The exchange with partners that may be absent, or die in it. Messages of a GPU go through host memory.

    The leader sends the messages of all its learner's ranks as one, and gives each rank its part of those that come.
    """

    route = "TCP"
    learners: ElasticLearners

    def _allocate(self) -> None:
        self._staging, self._ranks = staging(self.parameters.device), self.learners.leader.ranks
        is_pinned = not self._staging.at_once
        self._message = torch.zeros(self._size_with_header, dtype=self.codec.dtype, device="cpu", pin_memory=is_pinned)
        self._sender = ThreadPoolExecutor(1, "horovod_dpsgd-sender")  # its thread starts only if it is used
        self._swap: Callable[[], Swap | None] | None = None  # returns the leader's swap, once it has started
        self._received: dict[int, Tensor] = {}
        if self._ranks.is_leader:
            self._network, self._health = self.learners.membership.network, self.learners.membership.health
            self._peers: dict[int, Peer] = {}
            self._whole: dict[int, Tensor] = {}  # the messages that `_received` are parts of
            self._stragglers = StragglerCheck(self._network, self.topology.local_steps)

    def is_due(self, step: int) -> bool:
        return self.topology.exchange(step) is not None  # also without a partner: others may take this one for theirs

    def _buffer(self, step: int) -> Tensor:
        return self._message[: self.codec.numel]

    def _start(self) -> None:
        """It must not wait for the learner's other ranks: one alone may run a forward pass, which publishes."""
        if self._ranks.is_leader:
            self._choose_partners()
        self._write_rate(self._message)
        send = partial(self._send, start_survey(self.parameters.parameters))
        if self._staging.at_once and self._ranks.size == 1:
            swap = send()
            self._swap = lambda: swap
        else:  # the GPU computes while the message is copied and checked
            self._swap = self._sender.submit(send).result

    def _choose_partners(self) -> None:
        # One that has left counts for the steps that it took part in, as it did for the learners that were quicker
        peers = (self._peers | self._network.training()).items()
        self._peers = {k: peer for k, peer in peers if peer.trains or peer.status.sent.get(WEIGHTS, []) >= [self._due]}
        restrict(self.topology, {self.learners.rank, *self._peers})
        self._row = dict(self.topology.row(self._due, self.learners.rank))

    def _send(self, survey: Callable[[], Survey]) -> Swap | None:
        self._staging.finish_copy_out()
        own = self._message.view(torch.uint8), survey()
        if not self._ranks.is_leader:
            self._ranks.background.send([own])
            return None
        messages, surveys = zip(own, *self._ranks.background.receive(), strict=True)
        self._sizes = [len(message) for message in messages]
        partners = self._row if self._health.check(Survey.of_all(surveys)) else {}
        message = torch.cat(messages) if surveys[1:] else own[0]
        return Swap(self._network, WEIGHTS, [self._due], message, partners, self._row)

    def settle(self) -> None:
        if any(self.learners.gather_local(self._published == self.step and self._swap is not None)):
            self.publish()  # the leader sends nothing without the messages of all ranks
        self._receive()

    def _receive(self) -> None:
        if self._swap:
            if not self._ranks.is_leader:
                self._swap()  # it may raise, and then the leader would wait in vain
            self._row, places, received = self._ranks.scatter(self._wait_for_partners)
            restrict(self.topology, places)
            self._received = {k: part.view(self.codec.dtype) for k, part in received.items()}
            self._swap = None

    def _wait_for_partners(self, _: object) -> list[tuple[dict[int, float], list[int], dict[int, Tensor]]]:
        assert self._swap
        self._stragglers.begin_wait(may_warn=self.learners.membership.should_log)
        swap = cast(Swap, self._swap())
        self._whole = swap.wait()
        self._stragglers.end_wait()
        row = {k: swap.shares[k] for k in self._whole}
        row[self.learners.rank] = sum(share - row.get(k, 0) for k, share in self._row.items())
        parts = {k: message.split(self._sizes) for k, message in self._whole.items()}
        places = list(self._peers)
        by_rank = ({k: parts[k][rank] for k in parts} for rank in range(self._ranks.size))
        return [(row, [self.learners.rank, *places], received) for received in by_rank]

    def _wait_for_others(self) -> None:
        self._receive()
        numel = self.codec.numel
        device = self.parameters.device
        self._partner_weights = {k: message[:numel].to(device) for k, message in self._received.items()}
        if self._ranks.is_leader:
            self._observe(self._received)
            if self._whole:
                own = self._message.view(torch.uint8)
                other = next(iter(self._whole.values()))
                self._network.note_average(self.codec.distance(own, other))

    def _mix_arrived(self) -> None:
        if self._partner_weights:
            super()._mix_arrived()

    def _free(self) -> None:
        self._sender.shutdown()

    def _end(self) -> None:
        if self._ranks.is_leader and self._received:
            with self._network.changed:
                self._network.spare.extend(self._whole.values())
        self._received = {}
        self._whole = {}


class StragglerCheck:
    """Names a learner that stays slow, once. Waiting spreads to all, so the time between waits counts."""

    def __init__(self, network: Network, local_steps: int) -> None:
        self._network = network
        self._local_steps = local_steps
        self._seconds: list[float] = []
        self._named: set[str] = set()
        self._slow_at: dict[str, list[float]] = {}  # the times of the medians since each has become slow
        self.end_wait()

    def end_wait(self) -> None:
        self._since = time.perf_counter()

    def begin_wait(self, may_warn: bool) -> None:
        self._seconds.append((time.perf_counter() - self._since) / self._local_steps)
        if len(self._seconds) < TIMING_WINDOW:
            return
        self._network.note(compute=statistics.median(self._seconds))
        self._seconds.clear()
        own = self._network.status
        times = {str(peer): peer.status.compute for peer in self._network.training().values() if peer.status.compute}
        times[f"learner {own.place}"] = own.compute
        usual = statistics.median_low(times.values())
        limit = max(MIN_SLOWDOWN * usual, usual + MIN_LAG_SECONDS)
        slow = {name for name, seconds in times.items() if seconds > limit} - self._named
        self._slow_at = {name: [*self._slow_at.get(name, ()), time.monotonic()] for name in slow if may_warn}
        for name, slow_at in self._slow_at.items():
            if len(slow_at) >= MIN_SLOW_WINDOWS and slow_at[-1] - slow_at[0] >= MIN_SLOW_SECONDS:
                self._named.add(name)
                log.warning(
                    "%s is a straggler: its step takes %.2g s instead of %.2g s, and all learners wait for it. If the "
                    "others can read its data too, stop it or pass asynchronous=True to DecentralizedOptimizer. Either "
                    "way, data that only this learner has would hardly be learned",
                    name, times[name], usual, extra={"event": "straggler"},
                )  # fmt: skip
