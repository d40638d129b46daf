"""The asynchronous exchange of an elastic job: `pair_protocol` over links that break, with partners that come and go.

A background thread answers, so a slow learner's x_j follows the others while it computes, and only its gradient is
stale. An answer is kept until its receipt arrives, so that an exchange can be finished after a broken link.

If two learners send each other whole copies at the same moment, each request is the other's answer. Over a slow link
they always do, since an answer that is a whole transfer newer than its request would set its sender back by half of
the training in between. So a learner sends only an invitation, which a partner accepts if it is free, or declines.
Two that become free together could leave a third one out for long. So a learner that was declined invites another
in its next step, and after `PATIENCE` refusals a busy partner accepts too.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from typing import Any, cast
from weakref import WeakKeyDictionary

from torch import Tensor

from horovod_dpsgd.gossip.async_pairs.learner_messages import LearnerMessages
from horovod_dpsgd.gossip.async_pairs.pair_coding import SHARE, PairCoding
from horovod_dpsgd.gossip.async_pairs.pair_protocol import (
    ANSWER,
    ECHO,
    NOTHING,
    PROBE,
    REQUEST,
    Header,
    PairProtocol,
    PendingRequest,
    Sent,
)  # fmt: skip
from horovod_dpsgd.gossip.async_pairs.pending import PendingWeights
from horovod_dpsgd.job.elastic.health import Survey, survey
from horovod_dpsgd.job.elastic.learners import ElasticLearners
from horovod_dpsgd.job.elastic.link import Message
from horovod_dpsgd.job.elastic.malformed import Malformed, field
from horovod_dpsgd.job.elastic.mean import meet
from horovod_dpsgd.job.elastic.membership import Membership
from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.peer import Peer, Stage, WeightState
from horovod_dpsgd.job.elastic.timeouts import SHORTEST_ABSENCE
from horovod_dpsgd.parameters import FlatParameters
from horovod_dpsgd.topology import Topology

PAIR = "pair"  # the tag of the messages
INVITATION = "invitation"
ACCEPTANCE = "acceptance"
RECEIPT = "receipt"
REMINDER = "reminder"
PATIENCE = 2  # declined invitations in a row, after which a learner insists
FIELDS: dict[str, dict[str, type]] = {  # that each kind of message must have
    REQUEST: {"number": int, "about": list, "coding": dict},
    INVITATION: {"number": int, "about": list, "coding": dict, "insists": bool},
    PROBE: {"sent_at": float},
    ECHO: {"sent_at": float, "held": float, "bytes": int},
    **{kind: {"number": int} for kind in (ANSWER, ACCEPTANCE, RECEIPT, REMINDER)},
}
NEWS = {"batches": list[int], "run_id": int, "step": int, "answered": int | None}  # in every message

Process = tuple[int | None, int]  # a learner's place and start time, which outlast its links

# The answers that may not have arrived, with their numbers. They outlast an exchange that is rebuilt for new parameters
_unconfirmed: WeakKeyDictionary[Network, dict[Process, tuple[int, Tensor]]] = WeakKeyDictionary()
_messages_of = cache(LearnerMessages)


class ElasticPairs:
    """One rank's part in the exchange. Its methods are collective among the learner's ranks, except `begin`.

    learners: this rank's counterparts.
    step: counts this learner's steps, but jumps ahead to that of a partner. Learners of about the same speed therefore
        draw the same pairs and average the same share, which keeps them closer than pairs drawn one by one.
    """

    route = "TCP"
    staleness = None
    exposed_seconds = 0.0
    _is_continuing = False

    def __init__(
        self, learners: ElasticLearners, parameters: FlatParameters, coding: PairCoding, topology: Topology
    ) -> None:
        self.learners = learners
        self.parameters = parameters
        self.coding = coding
        self._topology = topology
        self._leader = learners.leader
        self._weights = PendingWeights(parameters)
        self._messages = _messages_of(self._leader.ranks)
        self._messages.encode_own = self._encode_own
        self._links: PairLinks | None = None
        if self._leader.ranks.is_leader:
            self._links = PairLinks(learners.membership, parameters, coding, topology, self._messages.encode)
        self.step = 0
        self._upcoming = list[Header]()

    @property
    def skipped(self) -> int:
        return self._links.skipped if self._links else 0

    def _encode_own(self, header: Header) -> Sent | None:
        with self._weights.coding_paused():
            codec = self.coding.encoder(header["coding"])
        return self._weights.encode(codec, header["number"])

    def _on_leader(self, work: Callable[[PairLinks], None]) -> None:
        self._leader.call(lambda _: work(cast(PairLinks, self._links)))

    def restart(self, step: int) -> None:
        """Forget the averages so far. None take place until the end of the next step."""
        if not self._is_continuing:
            self._on_leader(PairLinks.restart)
            self._weights.restart()
            with self._weights.corrected():
                self.coding.start(self.parameters.parameters)
            self.step = step

    @contextmanager
    def continuing(self) -> Iterator[None]:
        """Inside the block `restart` has no effect: the learner moves to another step, but keeps its weights."""
        self._is_continuing = True
        try:
            yield
        finally:
            self._is_continuing = False

    def grids(self) -> dict[int, Any]:
        with self._weights.coding_paused():
            return self.coding.state_dict()

    def load_grids(self, grids: dict[int, Any]) -> None:
        with self._weights.coding_paused():
            self.coding.load_state_dict(grids)

    def note_current(self) -> None:
        """Call it when the learner has got the job's current weights."""
        if self._links:
            self._links.begin_absence()
            self._links.end_reunion()

    def judge_absence(self) -> None:
        """See `PairLinks.judge_absence`. Only the leader calls it."""
        cast(PairLinks, self._links).judge_absence()

    def judge_reunion(self) -> None:
        """See `PairLinks.judge_reunion`. Only the leader calls it."""
        cast(PairLinks, self._links).judge_reunion()

    def begin(self, partner: int | None) -> None:
        """Set the partner whom this learner asks at the end of this step, or None."""
        self._partner = partner
        if self._links:
            self._links.resume()

    @contextmanager
    def mixed(self) -> Iterator[None]:
        """Inside the block the model has the averages so far, and is to be updated. Afterwards x_j has the update."""
        if self._messages.failure:
            raise self._messages.failure
        with self._weights.corrected():
            with self.coding.observing(self._upcoming, self.parameters.parameters):
                yield
            own = survey(self.parameters.parameters)
            self._weights.is_open, self.step, self._upcoming = self._leader.gather(own, self._publish)

    def _publish(self, membership: Membership, surveys: list[Survey]) -> tuple[bool, int, list[Header]]:
        """Return whether the weights may be sent, the next step, and the codings that it prepares."""
        is_good = membership.health.check(Survey.of_all(surveys))
        links = cast(PairLinks, self._links)
        self.coding.note_step()
        if (number := self._topology.exchange(self.step)) is not None:
            self.coding.round = number
        links.next_step = max(self.step + 1, links.next_step)
        links.publish(is_good, None if number is None else self._partner)
        return is_good, links.next_step, self.coding.upcoming(links.next_step)

    def settle(self) -> None:
        """Finish the exchanges of all learners that make this call, and add them to the model's weights. Collective.

        No partner is answered until the next step begins, since the model may hold the mean meanwhile.
        """
        self._on_leader(PairLinks.settle)
        self.take_averages()

    def take_averages(self) -> None:
        """Add the averages so far to the model's weights."""
        with self._weights.corrected():
            pass

    def close(self) -> None:
        """Finish this learner's exchanges, and decline further ones."""
        self._on_leader(PairLinks.close)
        with self._weights.corrected():
            self._weights.is_open = False

    def finish_messages(self) -> None:
        """Stop coding before this process ends: PyTorch aborts if a thread returns to Python after that."""
        with self._messages.busy:
            self._weights.close()


class PairLinks(PairProtocol[Process]):
    """The leader's side of the exchanges with other learners. encode: returns the message of all its ranks.

    It has its own lock, so that coding does not delay heartbeats. That lock is taken before the network's, and never
    within a step.

    next_step: the highest `ElasticPairs.step` that this learner or a partner has begun.
    """

    next_step = 0
    _is_paused = _is_published = _is_settling = False

    def __init__(
        self,
        membership: Membership,
        parameters: FlatParameters,
        coding: PairCoding,
        topology: Topology,
        encode: Callable[[Header], Sent | None],
    ) -> None:
        super().__init__(parameters, coding)
        self._network = membership.network
        self._count = membership.count
        self._topology = topology
        self._health = membership.health
        self._encode_all = encode
        self._lock = threading.RLock()
        self._peers: dict[Process, Peer] = {}
        self._neighbor: int | None = None  # the last partner over a fast link
        self._due_partner: int | None = None  # whom the background thread has yet to ask
        self._refusals = Counter[int | None]()  # of invitations since the last average, by place
        self._absent_since: tuple[float, int] | None = None  # the time and the job's step
        self._answers = _unconfirmed.setdefault(self._network, {})
        self._network.handlers[PAIR] = self._enqueue

    def _encode(self, header: Header) -> Sent | None:
        return self._encode_all(header)

    def restart(self) -> None:
        with self._lock:
            self._is_published = False
            self.begin_absence()
            for request in self._requests.values():
                request.message = None

    def begin_absence(self) -> None:
        """Note that the weights are up to date, but do not follow the others' from now on."""
        self._absent_since = time.monotonic(), self._network.furthest_step()

    def judge_absence(self) -> None:
        """Mark the weights as outdated if the job has gone so far without them that they would set it back."""
        if self._absent_since:
            since, step = self._absent_since
            missed = self._network.furthest_step() - step
            if missed > self._network.tolerances.absence and time.monotonic() > since + SHORTEST_ABSENCE:
                self._health.note_outdated(step)
        self.judge_reunion()

    def judge_reunion(self) -> None:
        """Mark the weights as outdated if the learners that were found far ahead are gone before the first average.

        A learner that returns from a partition counts the others' batches at once, but only averages bring it that
        training. Without any, its weights would pass for those of a step that they are far from.
        """
        with self._network.changed:
            ahead = self._network.found_ahead
            if ahead and not any(peer.status.born in ahead for peer in self._network.training().values()):
                self._health.note_outdated(min(ahead.values()))

    def end_reunion(self) -> None:
        with self._network.changed:
            self._network.found_ahead.clear()

    def resume(self) -> None:
        """End an absence, and answer partners again if the weights are still good."""
        if self._is_published:
            self.judge_absence()
            self._absent_since = None
        self._is_paused = False

    def publish(self, is_good: bool, partner: int | None) -> None:
        """Let partners have the updated weights, and ask one. The next step need not wait for that."""
        self._is_paused |= not self._is_published  # until `resume` has judged the absence
        self._is_published = is_good
        self.resume()
        if partner is not None:
            self._due_partner = partner
        self._network.in_worker(self._after_step)

    def _after_step(self) -> None:
        with self._lock:
            self._follow_links()
            self._ask_partner()
            rates = [0] * self._topology.size
            for place, peer in self._network.training().items():
                rates[place] = round((self._links[place, peer.status.born].bytes_per_second or 0) / 125)
            self._network.note(link_kbits=rates)

    def settle(self) -> None:
        self._is_settling = True
        self._ask_partner()  # now, or the background thread could begin an average during the mean
        self._wait_for_answers()
        meet(self._network)
        with self._lock:  # an answer is sent before its own correction is made
            self._is_settling = False
            self._is_paused = True
            if not self._absent_since:
                self.begin_absence()

    def close(self) -> None:
        with self._lock:
            self._is_published = False
        self._wait_for_answers()

    def _ask_partner(self) -> None:
        """Send the request of the last step, unless it has been sent.

        An average over a slow link arrives late or is skipped. A second one over a fast link makes up for that.
        """
        with self._lock:
            place, self._due_partner, training = self._due_partner, None, self._network.training()
            if place is None and self._refusals:
                place = min(training, key=self._rank_as_substitute, default=None)
            if place not in training or not self._may_give():
                return
            partner = self._process(training[place])
            self._ask(partner, **self._about())
            if self._tier(partner) == 0:
                self._neighbor = place
            elif self._neighbor in training and self._tier(neighbor := self._process(training[self._neighbor])) == 0:
                self._ask(neighbor, **self._about())

    def _rank_as_substitute(self, place: int) -> tuple[int, int]:
        """One that keeps declining may be evaluating. Near places spread the invitations, and often share a site."""
        return self._refusals[place], abs(place - (self._network.status.place or 0))

    def _about(self) -> Header:
        """Return what must be equal on both partners. After an unfreezing or a resume it differs for a while."""
        run_id = self._network.status.run_id
        return {"about": [self.parameters.numel, str(self.parameters.dtype), self._count.origin, run_id]}

    def _may_give(self) -> bool:
        """Return False if the weights may be outdated or broken."""
        is_training = self._network.status.stage == Stage.TRAINING and not self._network.has_reunited
        return is_training and self._is_published and not self._is_paused and self._network.status.has_good_weights

    def _is_left_behind(self) -> bool:
        """Return whether the job has gone far while this learner stood still.

        Such a learner will replace its weights, which undoes its side of an unfinished average. So its partner must not
        finish that average either: it would add a difference of old weights to its current ones.
        """
        return self._network.has_missed_steps() or self._network.status.weights == WeightState.OUTDATED

    def _wait_for_answers(self) -> None:
        late: list[Peer] = []

        def is_done() -> bool:
            if not self._lock.acquire(blocking=False):  # its holder may need the network's lock, and notifies later
                return False
            try:
                self._follow_links()
                late[:] = [self._peers[process] for process in self._awaited()]
            finally:
                self._lock.release()
            return not late

        self._network.wait_for(is_done, lambda: f"no average yet with {', '.join(map(str, late))}", late=late.copy)

    # Partners and links

    def _awaited(self) -> dict[Process, PendingRequest]:
        return {process: request for process, request in self._requests.items() if not self._peers[process].is_lost}

    def _process(self, peer: Peer) -> Process:
        """Return who is at the other end. If the link is new, ask again for an answer that the old one has lost."""
        process = peer.status.place, peer.status.born
        if self._peers.get(process) is not peer:
            for old in [old for old, its in self._peers.items() if old[0] == process[0] and its.is_lost]:
                for known in (self._peers, self._links, self._requests, self._answers) if old != process else ():
                    known.pop(old, None)  # it has been replaced
            self._peers[process] = peer
            self._probes.pop(process, None)
            if request := self._requests.get(process):
                request.header = request.header | {"kind": REMINDER}
                self._send(process, request.header)
        return process

    def _follow_links(self) -> None:
        for peer in self._network.peers.copy().values():
            if (peer.status.place, peer.status.born) in self._requests:
                self._process(peer)

    # Messages

    def _send(self, partner: Process, header: Header, payload: Tensor = NOTHING) -> None:
        if header["kind"] == ANSWER:  # also a refusal: that request must not stand for an answer either
            self._answers[partner] = header["number"], payload
        # The counts arrive sooner than the next heartbeat
        status = self._network.status
        news: Header = {"batches": status.batches, "run_id": status.run_id, "step": self.next_step}
        news["answered"] = self._answers.get(partner, (None,))[0]
        header = header | news | {"tag": [PAIR]}
        # Behind weights the latency would seem long, and "auto" would choose messages that keep the queue full
        is_urgent = header["kind"] in (PROBE, ECHO) and not len(payload)
        peer = self._peers[partner]
        peer.post_urgent(header) if is_urgent else peer.post(Message(header, payload))

    def _request(self, partner: Process, header: Header) -> None:
        if header["coding"]["kind"] != SHARE and not self.coding.is_auto and (tier := self._tier(partner)):
            insists = self._refusals.total() >= PATIENCE
            header = header | {"kind": INVITATION, "number": next(self._numbers), "insists": insists}
            self._requests[partner] = PendingRequest(header, None, tier, time.monotonic())
            self._send(partner, header)
        else:
            super()._request(partner, header)

    def _answer_invitation(self, partner: Process, header: Header) -> None:
        has_invited = partner in self._requests and self._requests[partner].header["kind"] == INVITATION
        # With three averages at once, the corrections would overshoot
        has_room = header["insists"] and len(self._awaited()) < 2 and partner not in self._requests
        is_free = has_invited or (not self._is_settling and (has_room or self._is_free_for(partner)))
        is_accepted = is_free and self._may_give() and header["about"] == self._about()["about"]
        self._send(partner, {"kind": ACCEPTANCE if is_accepted else ANSWER, "number": header["number"]})
        if is_accepted:
            super()._request(partner, self._about() | {"coding": header["coding"]})

    def _follow_acceptance(self, partner: Process, number: int) -> None:
        if partner in self._requests and self._requests[partner].header["number"] == number:
            invitation = self._requests.pop(partner).header
            if self._may_give():
                super()._request(partner, self._about() | {"coding": invitation["coding"]})

    def _enqueue(self, peer: Peer, message: Message) -> None:
        """Check a message on the network's thread, and leave its coding to another."""
        header = message.header
        if field(header, "kind", str) not in FIELDS:
            raise Malformed("a message has no valid 'kind'")
        for name, kind in (FIELDS[header["kind"]] | NEWS).items():
            field(header, name, kind)
        if "held" in header:
            field(header, "held", float)
        if header["run_id"] == self._network.status.run_id:
            self._count.hear(header["batches"], self._network.status.step)
        self.next_step = max(self.next_step, header["step"])
        self._network.in_worker(partial(self._handle, peer, message, time.monotonic()))

    def _handle(self, peer: Peer, message: Message, arrived_at: float) -> None:
        with self._lock:
            if self._network.peers.get(peer.address) is peer:  # else the link has broken since
                try:
                    if "coding" in message.header:
                        self.coding.codec(message.header["coding"])
                    self._dispatch(self._process(peer), message.header, message.payload, arrived_at)
                except Malformed as error:
                    peer.link.interrupt(str(error))

    def _dispatch(self, partner: Process, header: Header, payload: Tensor, arrived_at: float) -> None:
        number, answer = self._answers.get(partner, (None, NOTHING))
        if header["kind"] == REMINDER:
            may_repeat = number == header["number"] and not self._is_left_behind()
            answer = answer if may_repeat else NOTHING
            self._send(partner, {"kind": ANSWER, "number": header["number"]}, answer)
        elif header["kind"] == INVITATION:
            self._answer_invitation(partner, header)
        elif header["kind"] == ACCEPTANCE:
            self._follow_acceptance(partner, header["number"])
        elif header["kind"] != RECEIPT:
            request = self._requests.get(partner)
            self._receive(partner, header, payload, arrived_at)
            if request and header["kind"] == ANSWER and partner not in self._requests:
                if len(payload):
                    self._follow_up(partner, request, payload)
                elif request.header["kind"] == INVITATION:
                    self._refusals[partner[0]] += 1
        elif number == header["number"]:
            del self._answers[partner]
        if header["kind"] == ANSWER and len(payload):
            self._send(partner, {"kind": RECEIPT, "number": header["number"]})

    def _follow_up(self, partner: Process, request: PendingRequest, payload: Tensor) -> None:
        """Repeat what a share of "auto" could not average, or send the next one at once if this learner is new."""
        coding = request.header["coding"]
        may_ask = self._may_give() and not (self._is_settling or self._probes[partner])
        if may_ask and request.message and self.coding.is_auto and coding["kind"] == SHARE:
            if repetition := self.coding.repetition(coding, request.message.payload, payload):
                self._request(partner, self._about() | {"coding": repetition})
            elif self.coding.urgent_passes > 0:
                self._ask(partner, **self._about())

    def _answer(self, partner: Process, header: Header, payload: Tensor, arrived_at: float) -> None:
        own = self._requests.get(partner)
        if own and _cross(own.header, header):
            self._answers[partner] = header["number"], NOTHING if own.message is None else own.message.payload
            self._complete(partner, payload)
            self._send(partner, {"kind": RECEIPT, "number": own.header["number"]})
        elif self._may_give() and header["about"] == self._about()["about"]:
            super()._answer(partner, header, payload, arrived_at)
        else:
            self._send(partner, {"kind": ANSWER, "number": header["number"]})

    def _correct(self, header: Header, own: Sent, payload: Tensor) -> None:
        super()._correct(header, own, payload)
        self._refusals.clear()
        self.end_reunion()
        self._network.note_average(self.coding.codec(header["coding"]).distance(own.payload, payload))


def _cross(one: Header, other: Header) -> bool:
    """Return whether two requests in opposite directions can stand for each other's answers."""
    is_unanswered = one["kind"] == REQUEST and other["answered"] != one["number"]
    is_whole = one["coding"]["kind"] != SHARE
    return is_unanswered and is_whole and all(one[key] == other[key] for key in ("coding", "about"))
