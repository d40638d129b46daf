"""Find out whether links would carry a large transfer in time, by sending a small part of that many bytes."""

import itertools
import time
from collections.abc import Collection
from functools import partial

import torch

from horovod_dpsgd.job.coded_mean import CODING_SECONDS, MIN_PROBED_WEIGHTS
from horovod_dpsgd.job.elastic.link import Message
from horovod_dpsgd.job.elastic.malformed import field
from horovod_dpsgd.job.elastic.mean import traffic
from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.peer import Peer
from horovod_dpsgd.job.elastic.timeouts import ALLOWANCE, FAST_ALLOWANCE

# Tags
PROBE = "probe"
ECHO = "echo"
SMALL = 2**16  # bytes, which are not worth a probe
FRACTIONS = (1 / 256, 1 / 64, 1 / 32, 1 / 16)  # of the transfer. Probes grow, so that none blocks a slow link for long
MAX_BYTES = 2**27


class Probes:
    """Times downloads from other learners. Their network's thread answers, so their training is not involved."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._numbers = itertools.count()
        self._awaited: dict[Peer, int] = {}  # the number of each one's probe
        self._fast: set[Peer] = set()  # those whose links have been found to `outrun_codes`
        network.handlers[PROBE] = self._answer
        network.handlers[ECHO] = self._receive

    def would_arrive(self, nbytes: float, peers: Collection[Peer], steps: float) -> bool:
        """Return whether this many bytes, from all `peers` together, would take at most so many steps of the job."""
        if nbytes <= SMALL or not peers:
            return True
        speed = max(peer.status.speed or 0 for peer in peers) or 1  # a job that is just beginning has none
        return self._would_arrive_in(steps / speed, nbytes, peers, ALLOWANCE)

    def outrun_codes(self, numel: int, dtype: torch.dtype) -> bool:
        """Return whether this learner would receive an exact mean of so many weights sooner than it could code one."""
        peers = set(self._network.training().values())
        if numel >= MIN_PROBED_WEIGHTS and not peers <= self._fast:
            nbytes = traffic(numel * dtype.itemsize, len(peers) + 1)
            if self._would_arrive_in(numel * CODING_SECONDS, nbytes, peers, FAST_ALLOWANCE):
                self._fast = peers
        return peers <= self._fast

    def _would_arrive_in(self, seconds: float, nbytes: float, peers: Collection[Peer], allowance: float) -> bool:
        deadline = time.monotonic() + allowance
        for size in (min(MAX_BYTES, fraction * nbytes) for fraction in FRACTIONS):
            deadline += size / nbytes * seconds
            if not self.arrives(int(size / len(peers)), peers, deadline - time.monotonic()):
                return False
        return True

    def flush(self, peers: Collection[Peer]) -> None:
        """Wait for a round trip, so that these learners have this one's status. An exit could lose it otherwise."""
        self.arrives(0, peers)

    def arrives(self, nbytes: int, peers: Collection[Peer], seconds: float = ALLOWANCE) -> bool:
        """Download this many bytes from each peer. Returns False if that takes longer than `seconds`."""
        with self._network.changed:
            self._awaited = dict.fromkeys(peers, number := next(self._numbers))
            for peer in peers:
                peer.post_urgent({"tag": [PROBE], "number": number, "bytes": nbytes})
            return self._network.changed.wait_for(lambda: all(peer.is_lost for peer in self._awaited), seconds)

    def _answer(self, peer: Peer, message: Message) -> None:
        number, nbytes = map(partial(field, message.header, kind=int), ("number", "bytes"))
        payload = torch.zeros(max(0, min(MAX_BYTES, nbytes)), dtype=torch.uint8, device="cpu")
        peer.post(Message({"tag": [ECHO], "number": number}, payload))

    def _receive(self, peer: Peer, message: Message) -> None:
        if self._awaited.get(peer) == field(message.header, "number", int):
            del self._awaited[peer]
