"""The exchange of an elastic job: mix with the partners that are connected.

Each learner draws its partners among those that it sees training. After a death or a join learners may disagree on
that for a step. If nothing comes from place k, T[j,k] is added to T[j,j], so mixing still keeps the mean of a pair.
"""

from __future__ import annotations

import logging
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import torch
from torch import Tensor

from horovod_dpsgd.gossip.partners import PartnerExchange
from horovod_dpsgd.gossip.staging import staging
from horovod_dpsgd.job.elastic.learners import ElasticLearners
from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.peer import Peer
from horovod_dpsgd.job.elastic.swap import WEIGHTS, Swap
from horovod_dpsgd.topology import restrict

log = logging.getLogger(__name__)

TIMED = 20  # exchanges. The median of their times is not moved by an evaluation or a checkpoint
SLOWER, LATER = 1.5, 0.02  # the factor, and the seconds, by which a straggler's step exceeds the usual one


class ElasticExchange(PartnerExchange):
    """The exchange with partners that may be absent, or die in it. Weights on a GPU go through host memory."""

    learners: ElasticLearners

    def _allocate(self) -> None:
        self._staging = staging(self.parameters.device)
        is_pinned = not self._staging.at_once
        self._message = torch.zeros(self._size_with_header, dtype=self.codec.dtype, device="cpu", pin_memory=is_pinned)
        self._sender = ThreadPoolExecutor(1, "horovod_dpsgd-sender")  # its thread starts only for a GPU
        self._network, self._health = self.learners.membership.network, self.learners.membership.health
        self._swap: Callable[[], Swap] | None = None  # returns the swap, once it has started
        self._received: dict[int, Tensor] = {}
        self._peers: dict[int, Peer] = {}
        self._stragglers = StragglerCheck(self._network, self.topology.local_steps)

    def _exchanges_at(self, step: int) -> bool:
        return self.topology.exchange(step) is not None  # also without a partner: others may take this one for theirs

    def _buffer(self, step: int) -> Tensor:
        return self._message[: self.codec.numel]

    def _start(self) -> None:
        # One that has left counts for the steps that it took part in, as it did for the learners that were quicker
        peers = (self._peers | self._network.training()).items()
        self._peers = {k: peer for k, peer in peers if peer.trains or peer.status.sent.get(WEIGHTS, []) >= [self._due]}
        restrict(self.topology, {self.learners.rank, *self._peers})
        self._row = dict(self.topology.row(self._due, self.learners.rank))
        self._write_rate(self._message)
        if not self.codec.is_whole:  # its message does not show whether the weights are broken
            self._health.check(self.parameters.parameters)
        if self._staging.at_once:
            swap = self._send()
            self._swap = lambda: swap
        else:  # the GPU computes while the weights are copied and checked
            self._swap = self._sender.submit(self._send).result

    def _send(self) -> Swap:
        self._staging.finish_copy_out()
        if self.codec.is_whole:
            self._health.check([self._buffer(self._due)])
        partners = self._row if self._network.status.is_healthy else {}
        return Swap(self._network, WEIGHTS, [self._due], self._message, partners)

    def settle(self) -> None:
        if self._swap:
            self._received, self._swap = self._swap().wait(), None

    def _wait_for_others(self) -> None:
        self._stragglers.begin_wait(may_warn=self.learners.membership.is_first)
        self.settle()
        self._stragglers.end_wait()
        numel, device = self.codec.numel, self.parameters.device
        self._partner_weights = {k: message[:numel].to(device) for k, message in self._received.items()}
        self._observe(self._received)
        self._row[self.learners.rank] = sum(share for k, share in self._row.items() if k not in self._received)

    def _mix_arrived(self) -> None:
        if self._partner_weights:
            super()._mix_arrived()

    def _free(self) -> None:
        self._sender.shutdown()

    def _end(self) -> None:
        with self._network.changed:
            self._network.spare.extend(weights.view(torch.uint8) for weights in self._received.values())
        self._received = {}


class StragglerCheck:
    """Names a learner that slows the job down, once. Waiting spreads to all, so the time between waits counts."""

    def __init__(self, network: Network, local_steps: int) -> None:
        self._network, self._local_steps = network, local_steps
        self._seconds: list[float] = []
        self._named: set[str] = set()
        self.end_wait()

    def end_wait(self) -> None:
        self._since = time.perf_counter()

    def begin_wait(self, may_warn: bool) -> None:
        self._seconds.append((time.perf_counter() - self._since) / self._local_steps)
        if len(self._seconds) < TIMED:
            return
        self._network.note(compute=statistics.median(self._seconds))
        self._seconds.clear()
        own = self._network.status
        times = {str(peer): peer.status.compute for peer in self._network.training().values() if peer.status.compute}
        times[f"learner {own.place}"] = own.compute
        usual = statistics.median_low(times.values())
        for name, seconds in times.items():
            if may_warn and name not in self._named and seconds > max(SLOWER * usual, usual + LATER):
                self._named.add(name)
                log.warning(
                    "%s is a straggler: its step takes %.2g s instead of %.2g s, and all learners wait for it. If the "
                    "others can read its data too, stop it or pass asynchronous=True to DecentralizedOptimizer. Either "
                    "way, data that only this learner has would hardly be learned",
                    name, seconds, usual,
                )  # fmt: skip
