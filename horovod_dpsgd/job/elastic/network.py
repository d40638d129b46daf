"""Keep a link to every learner that lives. No learner and no server is needed for the others to go on.

Each learner listens at a port of its own. On each host one of them also listens at the job's known port: that is the
host's *door*, which another learner opens when this one dies. While a place is empty, learners call at the doors. Every
connection begins with a greeting that lists the learners that the sender is linked to, and those are called next. So
newcomers find the job, and so the parts of a job find each other after a network partition.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from torch import Tensor

from horovod_dpsgd.job.elastic.link import Link, Message, new_bytes, not_inherited
from horovod_dpsgd.job.elastic.options import Address, Options
from horovod_dpsgd.job.elastic.peer import Peer, Stage, Status
from horovod_dpsgd.job.waiting import FIRST_WARNING, StallError

log = logging.getLogger(__name__)

HEARTBEAT = 0.5  # seconds
BROKEN = (OSError, ValueError, TypeError, KeyError)  # the last three: by a message that no learner has written


class Network:
    """This learner's links. Threads keep them up until the process ends.

    changed: guards all attributes, and is notified when a message has come or gone, or a link.
    answers: for each door, the learners that it has listed last, or why it has not answered.
    has_reunited: whether a link to a learner that trains was made while this one trained.
    has_seen_end: whether the last learner to stop training came to the end of its script.
    handlers: by the first word of a tag, a function that gets such messages instead of the peer's inbox. It runs on the
        network's thread with `changed` held, so it may post an answer but must not wait.
    spare: payloads that were used. Receiving into new memory would cost a page fault for every page.
    stall_timeout: seconds for which this learner may keep others waiting (0: for ever).
    """

    def __init__(self, options: Options) -> None:
        self.options = options
        self.changed = threading.Condition()
        self.status = Status(time.time_ns(), {})
        self.peers: dict[Address, Peer] = {}
        self.answers: dict[Address, set[Address] | str] = {}
        self.has_reunited = self.has_seen_end = False
        self.handlers: dict[str, Callable[[Peer, Message], None]] = {}
        self.spare: deque[Tensor] = deque(maxlen=2)
        self.stall_timeout = 0.0
        self._last_active = time.monotonic()
        self._job = f"{options.job} with {options.places} places"
        self._calling: set[Address] = set()
        self._doors_of_lost: dict[int | None, Address] = {}  # by place, so that they do not pile up
        self._door = Address(options.listen, options.meet[0].port)
        self._doors = {self._door, *options.meet}
        listener = socket.create_server((options.listen, 0))
        self.address = Address(*listener.getsockname())
        _in_thread(self._accept, listener)
        _in_thread(self._beat)

    def training(self) -> dict[int, Peer]:
        """Return the other learners that train, by place. Of two at one place the older counts."""
        with self.changed:
            peers = sorted(self.peers.values(), key=lambda peer: -peer.status.born)
            return {peer.status.place: peer for peer in peers if peer.trains and peer.status.place is not None}

    def note(self, **changes: Any) -> None:
        """Change this learner's status. Others hear of it with the next heartbeat."""
        with self.changed:
            self.status = self.status._replace(**changes)
            self._last_active = time.monotonic()

    def announce(self, **changes: Any) -> None:
        """Change this learner's status, and tell the others at once."""
        with self.changed:
            self.note(**changes)
            self._tell(*self.peers.values())

    def wait_for(self, done: Callable[[], object], describe: Callable[[], str], timeout: float = 0) -> None:
        """Sleep until `done()`. Warn with `describe()` after 10 s, 20 s, ...; raise StallError after `timeout`."""
        start, next_warning = time.monotonic(), FIRST_WARNING
        with self.changed:
            while not done():
                waited = time.monotonic() - start
                if 0 < timeout <= waited:
                    raise StallError(f"{describe()}; gave up after {waited:.0f} s")
                if waited >= next_warning:
                    log.warning("%s; waiting for %.0f s", describe(), waited)
                    next_warning *= 2
                self.note(waited=waited)
                self.changed.wait(HEARTBEAT)
            self.note(waited=0.0)

    @contextmanager
    def busy(self) -> Iterator[None]:
        """Inside the block this learner may keep others waiting for any time."""
        limit, self.stall_timeout = self.stall_timeout, 0.0
        try:
            yield
        finally:
            self._last_active, self.stall_timeout = time.monotonic(), limit

    def leave(self) -> None:
        """Say that the script has ended. Return when the others have hung up, and so have read all that was sent."""
        self.announce(stage=Stage.ENDED)
        self.wait_for(lambda: not self.peers, lambda: f"learner {self.status.place} sends its last messages")

    def _tell(self, *peers: Peer) -> None:
        for peer in peers:
            peer.post(Message({"status": self.status}))

    # What the threads do

    def _beat(self) -> None:
        while self.status.stage != Stage.ENDED:
            with suppress(OSError):  # the door is open already
                _in_thread(self._accept, socket.create_server(self._door))
            with self.changed:
                self._tell(*self.peers.values())
                self._end_if_hung()
                there = {self.status.place, *self.training()}
                if self.status.stage != Stage.TRAINING or len(there) < self.options.places:
                    lost = {door for place, door in self._doors_of_lost.items() if place not in there}
                    self._call_all(self._doors | lost)
            time.sleep(HEARTBEAT)

    def _end_if_hung(self) -> None:
        """End this process if its script hangs. Its heartbeats would keep the others waiting for ever."""
        waited = max((peer.status.waited for peer in self.training().values()), default=0.0)
        idle = time.monotonic() - self._last_active
        if self.status.stage == Stage.TRAINING and 0 < self.stall_timeout < min(waited, idle):
            log.error("learner %d ends: others have waited %.0f s for it (stall_timeout)", self.status.place, waited)
            os._exit(1)

    def _accept(self, listener: socket.socket) -> None:
        not_inherited(listener)
        while True:
            try:
                _in_thread(self._answer, listener.accept()[0])
            except OSError as error:
                log.warning("the learner at %s cannot accept a connection: %s", self.address, error)
                time.sleep(HEARTBEAT)

    def _answer(self, connection: socket.socket) -> None:
        with connection, suppress(*BROKEN):  # it is for the caller to report
            self._greet(Link(connection, self.options.silence), called=None)

    def _call_all(self, addresses: set[Address]) -> None:
        for address in addresses - {self.address, *self.peers, *self._calling}:
            self._calling.add(address)
            _in_thread(self._call, address)

    def _call(self, address: Address) -> None:
        try:
            with socket.create_connection(address, self.options.silence) as connection:
                self._greet(Link(connection, self.options.silence), called=address)
        except BROKEN as error:
            self._note_answer(address, str(error))
        finally:
            with self.changed:
                self._calling.remove(address)

    def _note_answer(self, called: Address | None, answer: set[Address] | str) -> None:
        with self.changed:
            if called in self._doors:
                self.answers[called] = answer
                self.changed.notify_all()

    def _greet(self, link: Link, called: Address | None) -> None:
        """Exchange greetings, and keep the link if it is the pair's. called: whom this side has called, if it has."""
        with self.changed:
            own = {"job": self._job, "called": called, "status": self.status, "learners": [self.address, *self.peers]}
        link.send(Message(own))
        greeting = link.receive().header
        if greeting["job"] != self._job:
            raise ConnectionError(f"the job there is {greeting['job']}, and this one is {self._job}")
        other, *listed = (Address(*address) for address in greeting["learners"])
        status = Status(*greeting["status"])
        self._note_answer(called, {other, *listed})
        if Stage.ENDED in (self.status.stage, status.stage):
            return
        # Both may call at once. The pair keeps the call of the lower address to the higher; any other asks for that one
        is_lower = self.address < other
        is_kept = called == other if is_lower else greeting["called"] == list(self.address)
        with self.changed:
            self._call_all({*listed, other} if is_lower else {*listed})
        if is_kept:
            self._keep(Peer(other, link, status, self.changed))

    def _keep(self, peer: Peer) -> None:
        """Receive a learner's messages until it ends or is lost."""
        with self.changed:
            if peer.address in self.peers:  # the other side has found that link broken
                self.peers[peer.address].link.interrupt()
            self.peers[peer.address] = peer
            self.has_reunited |= peer.trains and self.status.stage == Stage.TRAINING
            self._tell(peer)
            self.changed.notify_all()
        try:
            while peer.status.stage != Stage.ENDED:
                self._take(peer, peer.link.receive(self._allocate))
        except BROKEN as error:
            if peer.trains and self.status.stage == Stage.TRAINING:
                log.warning("learner %d, step %d: %s is lost: %s", self.status.place, self.status.step, peer, error)
        finally:
            peer.close()
            with self.changed:
                self.has_seen_end &= not peer.trains
                peer.is_lost = True
                self._doors_of_lost[peer.status.place] = Address(peer.address.host, self._door.port)
                if self.peers.get(peer.address) is peer:
                    del self.peers[peer.address]
                self.changed.notify_all()

    def _take(self, peer: Peer, message: Message) -> None:
        with self.changed:
            tag = tuple(message.header.get("tag", ()))
            if tag and tag[0] in self.handlers:
                self.handlers[tag[0]](peer, message)
            elif tag:
                peer.inbox[tag] = message
            else:
                trained, peer.status = peer.trains, Status(*message.header["status"])
                self.has_seen_end |= trained and peer.status.stage == Stage.ENDED
                if peer.trains and not trained:
                    self._tell(peer)  # which turns it need not wait for
            self.changed.notify_all()

    def _allocate(self, size: int) -> Tensor:
        with self.changed:
            return self.spare.pop() if self.spare and len(self.spare[-1]) == size else new_bytes(size)


def _in_thread(work: Callable[..., None], *arguments: object) -> None:
    threading.Thread(target=work, args=arguments, name=f"horovod_dpsgd{work.__name__}", daemon=True).start()
