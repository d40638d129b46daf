"""Make a link to every learner that lives. No learner and no server is needed for the others to continue.

Each learner listens at a port of its own. On each host one of them also listens at the job's known port: that is the
host's *door*, which another learner opens when this one dies. While a place is empty, learners call at the doors. Every
connection begins with greetings that list the learners that each side is linked to, and those are called next. So
newcomers find the job, and so the parts of a job find each other after a network partition.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import sys
import threading
import time
import zlib
from abc import ABC, abstractmethod
from contextlib import suppress
from importlib import import_module
from typing import Any

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job.elastic import background
from horovod_dpsgd.job.elastic.connection import accept, connect, listen
from horovod_dpsgd.job.elastic.handshake import BROKEN, PATIENCE, Handshake, Refused
from horovod_dpsgd.job.elastic.link import Link
from horovod_dpsgd.job.elastic.options import Address, Options
from horovod_dpsgd.job.elastic.peer import Peer, Stage, Status

log = logging.getLogger(__name__)

MOST_STRANGERS = 128  # callers in the handshake. One more displaces the oldest, so idle ones cannot block the port
MOST_WARNINGS = 100  # so that strangers cannot fill the log


class Mesh(ABC):
    """The half of `Network` that finds other learners and admits them.

    changed: guards all attributes, and is notified when a message has come or gone, or a link.
    answers: for each door, the learners that it has listed last, or why it has not answered.
    """

    def __init__(self, options: Options) -> None:
        self.options = options
        self.changed = threading.Condition()
        self.status = Status(time.time_ns(), {}, host=socket.gethostname())
        self.peers: dict[Address, Peer] = {}
        self.answers: dict[Address, set[Address] | str] = {}
        self._door = Address(options.advertise or options.listen, options.meet[0].port)
        self._doors = {self._door, *options.meet}
        self._unanswered = set(options.meet)
        self._job = f"{options.job} with {options.places} places (version {import_module('horovod_dpsgd').__version__})"
        self._arguments = zlib.crc32(repr(sys.argv[1:]).encode())  # a checksum, as they may contain passwords
        self._calling: set[Address] = set()
        self._strangers: list[Link] = []
        self._warned: set[object] = set()
        self._services: list[asyncio.Task[None]] = []  # they run until they are cancelled
        self._listener = listen(options.listen, [port for port in options.ports if port != self._door.port])
        self.address = Address(self._door.host, self._listener.getsockname()[1])

    @abstractmethod
    async def _keep(self, peer: Peer) -> None:
        """Serve a link until it is broken."""

    @abstractmethod
    def _report(self) -> dict[str, Any]:
        """Return what `horovod-dpsgd status` shows."""

    def _warn_once(self, subject: object, message: str) -> None:
        if subject not in self._warned and len(self._warned) < MOST_WARNINGS:
            self._warned.add(subject)
            log.warning("the learner at %s: %s", self.address, message)

    # Being called

    def _open_door(self) -> None:
        with suppress(MachineError):  # it is open already
            self._services.append(background.start(self._accept(listen(self.options.listen, [self._door.port]))))

    async def _accept(self, listener: socket.socket) -> None:
        with listener:
            while True:
                try:
                    background.start(self._answer(*await accept(listener)))
                except OSError as error:
                    self._warn_once(error.errno, f"cannot accept a connection: {error}")
                    await asyncio.sleep(0.5)

    async def _answer(self, connection: socket.socket, origin: tuple[Any, ...]) -> None:
        with connection, suppress(*BROKEN):  # it is for the caller to report
            link = Link(connection)
            self._strangers.append(link)
            if len(self._strangers) > MOST_STRANGERS:
                self._strangers[-MOST_STRANGERS - 1].interrupt()
            peer = None
            try:
                with link.within(PATIENCE):
                    peer = await self._greet_caller(link)
            except Refused as error:
                self._warn_once(origin[0], f"a caller from {origin[0]} is refused: {error}")
            finally:
                self._strangers.remove(link)
                if not peer:
                    link.interrupt()  # closing with unread bytes would look like a crash to the caller
            if peer:
                await self._keep(peer)

    async def _greet_caller(self, link: Link) -> Peer | None:
        handshake = Handshake(link, self.options.secret, is_caller=False)
        await handshake.authenticate()
        greeting = await handshake.receive()
        if greeting.get("wants") == "status":
            await handshake.send(self._report())
            return None
        # If both call at once, the pair keeps the call of the lower address. A call at a door only asks who is there
        caller = Address(*greeting["learners"][0])
        is_crossed = caller in self._calling and self.address < caller
        is_at_door = Address(*greeting["called"]) != self.address
        is_kept = not is_at_door and not is_crossed
        await handshake.send(self._greeting(is_kept=is_kept))
        peer, learners = self._meet(greeting, link, is_kept)
        if is_at_door:  # otherwise it is for the caller to call
            self._call_all(learners - {caller})
        return peer

    # Calling

    def _call_all(self, addresses: set[Address]) -> None:
        if self.status.stage == Stage.ENDED:
            return
        for address in addresses - {self.address, *self.peers, *self._calling}:
            self._calling.add(address)
            background.start(self._call(address))

    async def _call(self, address: Address) -> None:
        try:
            with await connect(address, self.options.silence, self.options.listen) as connection:
                link = Link(connection)
                with link.within(PATIENCE):
                    handshake = Handshake(link, self.options.secret, is_caller=True)
                    await handshake.authenticate()
                    await handshake.send(self._greeting(called=address))
                    greeting = await handshake.receive()
                peer, learners = self._meet(greeting, link, greeting["is_kept"])
                self._note_answer(address, learners)
                self._call_all(learners)
                if peer:
                    await self._keep(peer)
        except BROKEN as error:
            self._note_answer(address, str(error))
            if isinstance(error, Refused):
                self._warn_once(address, f"cannot join the learner at {address}: {error}")
        finally:
            self._calling.remove(address)

    def _note_answer(self, called: Address, answer: set[Address] | str) -> None:
        if called in self._doors:
            with self.changed:
                self.answers[called] = answer
                if isinstance(answer, set):
                    self._unanswered.discard(called)
                self.changed.notify_all()

    # Both sides

    def _greeting(self, **more: Any) -> dict[str, Any]:
        own = {"job": self._job, "arguments": self._arguments, "status": self.status}
        return own | more | {"learners": [self.address, *self.peers]}

    def _meet(self, greeting: dict[str, Any], link: Link, is_kept: bool) -> tuple[Peer | None, set[Address]]:
        """Return the sender of a greeting if the link is to be kept, and the learners that it lists."""
        if greeting["job"] != self._job:
            raise Refused(f"its job is {greeting['job']!r:.200}, and this one is {self._job!r}")
        other, *listed = (Address(str(host), int(port)) for host, port in greeting["learners"])
        status = Status.parse(greeting["status"])
        if other == self.address and status.born != self.status.born:
            raise Refused(f"it advertises {other}, too: give each its own --advertise or --ports")
        if Stage.ENDED in (self.status.stage, status.stage):
            return None, {other, *listed}
        if greeting["arguments"] != self._arguments:  # only a warning: paths and devices may differ between hosts
            self._warn_once(
                ("arguments", greeting["arguments"]),
                f"the script of the learner at {other} has other arguments, and their weights will be averaged. "
                "If these are two experiments, stop them and give each its own port in --meet",
            )
        return Peer(other, link, status, self.changed) if is_kept else None, {other, *listed}
