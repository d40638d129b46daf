"""The requests and answers by which two learners average at any time, without waiting for each other's step.

Learner j sends m_j = encode(x_j). A background thread of learner k answers with m_k at once. Each then adds half of
d(sent, received) to its own weights (see `codec`), which keeps their sum. An exchange is half done while its answer is
in flight: a mean of all learners is right only if all have their answers.
"""

import itertools
import time
from abc import ABC, abstractmethod
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from horovod_dpsgd.gossip.async_pairs.pair_coding import SHARE, UNMEASURED, LinkRate, PairCoding
from horovod_dpsgd.gossip.exchange import looks_finite
from horovod_dpsgd.job.elastic.malformed import Malformed
from horovod_dpsgd.parameters import FlatParameters

REQUEST = "request"
ANSWER = "answer"
PROBE = "probe"
ECHO = "echo"
LATE = 3  # times the expected time of an exchange
NOTHING = torch.empty(0, dtype=torch.uint8, device="cpu")

Header = dict[str, Any]


class Sent(NamedTuple):
    """A message of this learner. payload: its bytes, in host memory.

    correct: given the partner's bytes and a share, adds that share of the difference to this learner's weights.
    """

    payload: Tensor
    correct: Callable[[Tensor, float], None]


@dataclass
class PendingRequest:
    """A request whose answer is awaited. message: this learner's, or None if the answer is no longer wanted."""

    header: Header
    message: Sent | None
    tier: int
    sent_at: float
    encoding_seconds: float = 0.0


class PairProtocol[Partner: Hashable](ABC):
    """One learner's side of all its exchanges. A subclass moves the messages, and holds a lock during each call.

    skipped: averages that were not begun, because an earlier one over a similar link was still in progress.
    """

    _numbers = itertools.count()  # of all requests of a process: an answer may arrive after an exchange is rebuilt

    def __init__(self, parameters: FlatParameters, coding: PairCoding) -> None:
        self.parameters = parameters
        self.coding = coding
        self.skipped = 0
        self._requests: dict[Partner, PendingRequest] = {}
        self._links: defaultdict[Partner, LinkRate] = defaultdict(LinkRate)
        self._probes: Counter[Partner] = Counter()  # whose echoes are awaited

    @abstractmethod
    def _send(self, partner: Partner, header: Header, payload: Tensor = NOTHING) -> None:
        """Start to send a message. payload: bytes [n], which do not change afterwards."""

    @abstractmethod
    def _encode(self, header: Header) -> Sent | None:
        """Return x_j as the message of this request, or None if it cannot be given now."""

    def _awaited(self) -> dict[Partner, PendingRequest]:
        return self._requests

    def _tier(self, partner: Partner) -> int:
        return self.coding.tier(self._links[partner])

    def _is_free_for(self, partner: Partner) -> bool:
        tier = self._tier(partner)
        of_tier = [other for other, request in self._awaited().items() if request.tier == tier]
        return partner not in self._requests and all(map(self._is_late, of_tier))

    def _is_late(self, partner: Partner) -> bool:
        """Return whether its answer should long have come. It still counts if it does, but nothing waits for it."""
        request = self._requests[partner]
        nbytes = len(request.message.payload) if request.message else 0
        expected = self._links[partner].expected_seconds(nbytes) + request.encoding_seconds
        return time.monotonic() > request.sent_at + max(LATE * expected, self.coding.seconds)

    def _ask(self, partner: Partner, **header: Any) -> None:
        """Begin an average with `partner`, unless one is in progress with it, or over another link of its tier.

        A request must not queue behind a probe. The partner's weights would be newer by that time, so the correction
        would set the partner back, and throw this learner ahead, by half of the training in between.
        """
        link = self._links[partner]
        tier = self._tier(partner)
        if self._probes[partner] or not self._is_free_for(partner):
            self.skipped += 1
            return
        if tier:  # earlier probes may have queued behind other messages
            self._probe(partner, 0)
        if tier == UNMEASURED and not self.coding.is_auto:  # this once it goes first, since the request may be huge
            self._probe(partner, self.coding.probe_bytes)
        self._request(partner, header | {"coding": self.coding.choose(link)})
        if size := self.coding.next_probe(link):
            self._probe(partner, size)

    def _probe(self, partner: Partner, size: int) -> None:
        """Time a message of this many bytes. An empty one measures the latency."""
        self._probes[partner] += 1
        payload = torch.zeros(size, dtype=torch.uint8, device="cpu")
        self._send(partner, {"kind": PROBE, "sent_at": time.monotonic()}, payload)

    def _request(self, partner: Partner, header: Header) -> None:
        header = header | {"kind": REQUEST, "number": next(self._numbers)}
        start = time.monotonic()
        if message := self._encode(header):
            now = time.monotonic()
            self._requests[partner] = PendingRequest(header, message, self._tier(partner), now, now - start)
            self._send(partner, header, message.payload)

    def _receive(self, partner: Partner, header: Header, payload: Tensor, arrived_at: float) -> None:
        if header["kind"] == REQUEST:
            self._answer(partner, header, payload, arrived_at)
        elif header["kind"] == PROBE:
            self._send(partner, header | {"kind": ECHO, "bytes": len(payload), "held": time.monotonic() - arrived_at})
        elif header["kind"] == ECHO:
            self._links[partner].note(header["bytes"], max(1e-6, arrived_at - header["sent_at"] - header["held"]))
            self._probes -= Counter([partner])
        elif (request := self._requests.get(partner)) and request.header["number"] == header["number"]:
            start = time.monotonic()
            self._complete(partner, payload)
            if len(payload) and "held" in header:
                link = self._links[partner]
                link.note(2 * len(payload), max(1e-6, arrived_at - request.sent_at - header["held"]))
                coding_seconds = request.encoding_seconds + header["held"] + time.monotonic() - start
                link.note_coding(request.header["coding"]["kind"] == SHARE, coding_seconds / len(payload))

    def _answer(self, partner: Partner, header: Header, payload: Tensor, arrived_at: float) -> None:
        message = self._encode(header)
        answer = {"kind": ANSWER, "number": header["number"]}
        if message is None:
            self._send(partner, answer)
            return
        self._send(partner, answer | {"held": time.monotonic() - arrived_at}, message.payload)
        self._correct(header, message, payload)

    def _complete(self, partner: Partner, payload: Tensor) -> None:
        """Finish the request to `partner` with its message, which is empty if it has declined."""
        request = self._requests[partner]
        if len(payload) and request.message is not None:
            self._correct(request.header, request.message, payload)
        del self._requests[partner]

    def _correct(self, header: Header, own: Sent, payload: Tensor) -> None:
        if len(payload) != len(own.payload):
            raise Malformed(f"a message has {len(payload)} bytes instead of {len(own.payload)}")
        own.correct(payload, 0.5)


def can_average(one: Tensor, other: Tensor) -> bool:
    """Return False if one of two learners has weights that are not finite: it may go back to good ones."""
    return looks_finite(one, other) and looks_finite(other, one)
