"""Connect to every running learner. The job depends on no single learner, and on no server.

Each learner listens on a port of its own. On each host one of them also listens on the job's rendezvous port, which
another takes over when this one dies. While a place is empty, learners connect to the rendezvous addresses. Every
connection begins with greetings that list the learners that each side is linked to, and links to those are made next.
This is how new learners find the job, and how its parts find each other after a network partition. The hosts of --meet
may be gone, so learners also call every other host that has been in the job. While a rendezvous does not answer, a
learner whose connection was reset is called at its own port.

Both learners of a pair try to connect, and one direction is enough.
"""

import asyncio
import ipaddress
import logging
import os
import random
import socket
import sys
import threading
import time
import zlib
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from importlib import import_module
from typing import Any

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job.elastic import background, records, tls
from horovod_dpsgd.job.elastic.connection import accept, connect, listen
from horovod_dpsgd.job.elastic.handshake import Handshake, Refused
from horovod_dpsgd.job.elastic.link import Link
from horovod_dpsgd.job.elastic.malformed import decoding, field
from horovod_dpsgd.job.elastic.options import Address, Options, check_secret, is_own, own_address
from horovod_dpsgd.job.elastic.peer import Outbox, Peer, Stage, Status
from horovod_dpsgd.job.elastic.timeouts import HANDSHAKE_TIMEOUT, RETRY
from horovod_dpsgd.system import tcp
from horovod_dpsgd.system.once import Once

log = logging.getLogger(__name__)

MAX_UNAUTHENTICATED = 128  # clients. One more displaces the oldest, so idle ones cannot block the port
MAX_CALLS = 4  # the number of links that a learner opens at a time
EAGER_PLACES = 8  # a larger job starts sooner if links get their second connection only when they carry tensors
KNOWN_HOSTS = 2  # times the places: how many hosts are remembered, so that those that have left do not pile up
MAX_WARNINGS = 100  # so that unauthenticated clients cannot fill the log


class OtherExperiment(Refused):
    """The other side runs its script with other arguments, and no --job says that both belong together."""


class Discovery(ABC):
    """The half of `Network` that finds other learners and admits them.

    Attributes:
        changed: Guards all attributes, and is notified when a message is received or sent, or a link opens or closes.
        answers: For each rendezvous address, the learners that it has listed last, or why it has not answered.
        other_experiment: Why this learner must not train, if --meet leads to a job with other arguments.
    """

    def __init__(self, options: Options) -> None:
        if options.secret and options.encrypt and not ipaddress.ip_address(options.listen).is_loopback:
            tls.server()  # fail now, and not when another host connects
        self.options = options
        self.record = records.Record(os.environ.get("DPSGD_RECORD", ""))
        for name in self.record.of_all(records.JOB_NAME).values():  # see `_may_take_name`
            self.options = replace(options, job=name)
        self.changed = threading.Condition()
        self.status = Status(time.time_ns(), {}, host=socket.gethostname())
        self.peers: dict[Address, Peer] = {}
        self.answers: dict[Address, set[Address] | str] = {}
        self.other_experiment = ""
        self._unanswered = set(options.meet)
        self._hosts: list[Address] = []  # the rendezvous of those that have been in the job, the latest one last
        self._kind = f"with {options.places} places (version {import_module('horovod_dpsgd').__version__})"
        self._arguments = zlib.crc32(repr(sys.argv[1:]).encode())  # a checksum, as they may contain passwords
        self._asking: set[Address] = set()  # the rendezvous addresses whose answer is awaited
        self._connecting: set[Address] = set()  # the learners that this one calls
        self._reached: set[Address] = set()  # those of them that have accepted the TCP connection
        self._calls = asyncio.Semaphore(MAX_CALLS)
        self._urgent_calls = asyncio.Semaphore(1 if options.places > EAGER_PLACES else EAGER_PLACES)
        self._unauthenticated: list[Link] = []
        self._log_once = Once(log.warning, MAX_WARNINGS)
        self._listeners: list[asyncio.Task[None]] = []
        self._listen_at(options.listen)

    @abstractmethod
    async def _keep(self, peer: Peer) -> None:
        """Serve a link until it is broken."""

    @abstractmethod
    async def _keep_urgent(self, peer: Peer, link: Link) -> None:
        """Serve a link's connection for urgent messages until it is broken."""

    @abstractmethod
    async def _report_end(self, launcher: Handshake) -> None:
        """Send heartbeats to another host's launcher, and finally the news that the job has ended."""

    @abstractmethod
    def _fail(self, error: BaseException) -> None:
        """Handle a bug on the network's thread."""

    @abstractmethod
    def _report(self) -> dict[str, Any]:
        """Return what `horovod-dpsgd status` shows."""

    def _warn_once(self, subject: object, message: str) -> None:
        self._log_once("the learner at %s: %s", self.address, message, subject=subject)

    # Accepting connections

    def _listen_at(self, ip_address: str) -> None:
        """Open this learner's own port. Raises MachineError if that fails."""
        options = self.options
        check_secret(options.secret, options.open, ip_address, options.advertise)
        rendezvous_port = self.options.meet[0].port
        self._listener = listen(ip_address, [port for port in options.ports if port != rendezvous_port])
        self.options = replace(options, listen=ip_address)
        port = self._listener.getsockname()[1]
        public_port = options.published[options.ports.index(port)] if options.published else port
        self.address = Address(options.advertise or ip_address, public_port)
        self._rendezvous = self.address._replace(port=rendezvous_port)
        # On a provider's shared address, a port that was not published may belong to somebody else
        self._rendezvous_addresses = set(options.meet) if options.published else {self._rendezvous, *options.meet}

    def _serve(self, listener: socket.socket) -> None:
        self._listeners.append(background.start(self._accept(listener), self._fail))

    def _stop_listening(self) -> None:
        while self._listeners:
            self._listeners.pop().cancel()

    async def _follow_address(self) -> None:
        """Move to this host's new IP address when it has lost the old one. To the others this is a short partition."""
        while self.options.has_default_address:
            await asyncio.sleep(self.options.silence / 2)
            old = self.options.listen
            if not is_own(old):
                try:
                    self._listen_at(await asyncio.to_thread(own_address, self.options.meet, None))
                except MachineError as error:
                    self._warn_once(("address", old), f"this host has lost its address: {error}")
                    continue
                log.warning("this host has lost the address %s: its learner now listens at %s", old, self.address)
                self._stop_listening()
                self._serve(self._listener)
                for peer in self.peers.values():
                    peer.link.interrupt("this host has a new address")

    def _listen_for_rendezvous(self) -> None:
        with suppress(MachineError):  # a learner of this host listens there already
            self._serve(listen(self.options.listen, [self._rendezvous.port]))

    async def _accept(self, listener: socket.socket) -> None:
        with listener:
            while True:
                try:
                    background.start(self._answer(*await accept(listener)), self._fail)
                except OSError as error:
                    self._warn_once(error.errno, f"cannot accept a connection: {error}")
                    await asyncio.sleep(RETRY)

    async def _answer(self, connection: socket.socket, origin: tuple[Any, ...]) -> None:
        with connection, suppress(OSError):  # the client reports it
            link = Link(connection)
            self._unauthenticated.append(link)
            if len(self._unauthenticated) > MAX_UNAUTHENTICATED:
                self._unauthenticated[-MAX_UNAUTHENTICATED - 1].interrupt()
            peer = None
            try:
                with link.within(HANDSHAKE_TIMEOUT):
                    peer = await self._greet_client(link)
            except Refused as error:
                self._warn_once(origin[0], f"a connection from {origin[0]} is refused: {error}")
            finally:
                self._unauthenticated.remove(link)
                if not peer:
                    link.interrupt()  # closing with unread bytes would look like a crash to the client
            if isinstance(peer, Handshake):
                await self._report_end(peer)
            elif peer:
                await (self._keep(peer) if link is peer.link else self._keep_urgent(peer, link))

    async def _greet_client(self, link: Link) -> Peer | Handshake | None:
        """Return the learner whose link is kept, or the handshake with a launcher that waits for the job's end."""
        handshake = Handshake(link, self.options.secret, is_client=False)
        await handshake.authenticate(self.options.encrypt)
        greeting = await handshake.receive()
        if greeting.get("wants") == "status":
            await handshake.send(self._report())
            return None
        if greeting.get("wants") == "end":
            return handshake if greeting.get("run_id") == self.status.run_id else None
        with decoding("a greeting"):
            client = _address(greeting["learners"][0])
            called = _address(greeting["called"])
        if greeting.get("wants") == "urgent":
            peer = self.peers.get(client)
            if peer and not peer.urgent:
                await handshake.send({})
                return peer
            return None
        # If both connect at once, the lower address's connection is kept. One to a rendezvous only lists the learners
        is_crossed = client in self._reached and self.address < client
        is_rendezvous = greeting.get("wants") == "learners" or called != self.address
        is_kept = not is_rendezvous and not is_crossed
        await handshake.send(self._greeting(is_kept=is_kept))
        if is_rendezvous and _may_take_name(greeting, self._greeting()):
            return None  # it calls again under this job's name
        peer, learners = self._accept_greeting(greeting, link, is_kept)
        if is_rendezvous:  # otherwise the client connects to them
            self._connect_all(learners - {client})
        return peer

    # Connecting

    def pending(self) -> set[Address]:
        """Return the learners that others have listed, and to which a link is still being made."""
        return self._connecting - self.peers.keys()

    def is_shaking_hands(self) -> bool:
        """Return whether a learner has accepted a connection that is not yet a link."""
        return bool(self._reached.difference(self.peers))

    def _rendezvous_of(self, learner: Address) -> Address:
        """Return where a learner or its replacement may be found."""
        return learner if self.options.published else learner._replace(port=self._rendezvous.port)

    def _remember_hosts(self, hosts: list[Address]) -> None:
        latest_first = list(dict.fromkeys(reversed([*self._hosts, *hosts])))
        self._hosts = latest_first[: KNOWN_HOSTS * self.options.places][::-1]

    def _ask_all(self, addresses: set[Address]) -> None:
        """Ask these rendezvous addresses for the learners that they know, and connect to those."""
        if self.address in addresses:  # a container may be unable to reach its own published port
            self._note_answer(self.address, {self.address, *self.peers})
        for address in addresses - {self.address, *self._asking}:
            self._asking.add(address)
            background.start(self._ask(address), self._fail)

    def _connect_all(self, addresses: set[Address]) -> None:
        if self.status.stage == Stage.ENDED:
            return
        new = list(addresses - {self.address, *self.peers, *self._connecting})
        for address in random.SystemRandom().sample(new, len(new)):  # so that all do not call the same learner first
            self._connecting.add(address)
            background.start(self._connect_in_turn(address), self._fail)

    async def _connect_in_turn(self, address: Address) -> None:
        """Open at most MAX_CALLS links at a time. Otherwise both sides of each pair would do a handshake."""
        async with self._calls:
            if address in self.peers or self.status.stage == Stage.ENDED:
                self._connecting.remove(address)
                return
            background.start(self._connect(address), self._fail)
            await asyncio.sleep(RETRY / 5)
            while address in self._reached and address not in self.peers:  # a firewall's silence delays no other call
                await asyncio.sleep(RETRY / 5)

    @asynccontextmanager
    async def _dial(self, address: Address, wants: str) -> AsyncIterator[tuple[Link, dict[str, Any]]]:
        """Yield a new connection, and the greeting that has come over it."""
        with await connect(address, self.options.silence, self.options.listen) as connection:
            link = Link(connection)
            if wants == "link":
                self._reached.add(address)
            with link.within(HANDSHAKE_TIMEOUT):
                handshake = Handshake(link, self.options.secret, is_client=True)
                await handshake.authenticate(self.options.encrypt)
                if wants == "link" and address in self.peers:
                    raise ConnectionError("the other learner has connected first")
                await handshake.send(self._greeting(called=address, wants=wants))
                greeting = await handshake.receive()
            if tcp.slows_down_when_idle(connection):
                self._warn_once("slow start", tcp.SLOW_START_ADVICE)
            yield link, greeting

    async def _ask(self, address: Address) -> None:
        try:
            async with self._dial(address, wants="learners") as (link, greeting):
                if address in self.options.meet and _may_take_name(self._greeting(), greeting):
                    self.options = replace(self.options, job=field(greeting, "job", str))
                    self.record.set(records.JOB_NAME, self.options.job)
                _, learners = self._accept_greeting(greeting, link, is_kept=False)
                self._note_answer(address, learners)
                self._connect_all(learners)
        except OSError as error:
            if isinstance(error, OtherExperiment) and address in self.options.meet:
                self.other_experiment = f"cannot join the job at {address}: {error}"
            self._note_answer(address, str(error))
            self._warn_if_refused(address, error)
        finally:
            self._asking.remove(address)

    def _warn_if_refused(self, address: Address, error: OSError) -> None:
        if isinstance(error, Refused):
            self._warn_once(address, f"cannot join the learner at {address}: {error}")

    async def _connect(self, address: Address) -> None:
        try:
            async with self._dial(address, wants="link") as (link, greeting):
                peer, learners = self._accept_greeting(greeting, link, field(greeting, "is_kept", bool))
                self._connect_all(learners)
                if peer:
                    background.start(self._connect_urgent(peer), self._fail)
                    await self._keep(peer)
        except OSError as error:
            self._warn_if_refused(address, error)
        finally:
            self._reached.discard(address)
            self._connecting.remove(address)

    async def _connect_urgent(self, peer: Peer) -> None:
        """Add the second connection to a link. Until that succeeds the link works without it."""
        if self.options.places > EAGER_PLACES:
            await peer.link.used.wait()
        while self.peers.get(peer.address) is peer:
            with suppress(OSError):
                async with AsyncExitStack() as connection:
                    async with self._urgent_calls:  # a mean uses all links at once, and their handshakes would time out
                        link, _ = await connection.enter_async_context(self._dial(peer.address, wants="urgent"))
                    return await self._keep_urgent(peer, link)
            await asyncio.sleep(RETRY)

    def _note_answer(self, called: Address, answer: set[Address] | str) -> None:
        if called in self._rendezvous_addresses:
            with self.changed:
                self.answers[called] = answer
                if isinstance(answer, set):
                    self._unanswered.discard(called)
                self.changed.notify_all()

    # Both sides

    def _greeting(self, **more: Any) -> dict[str, Any]:
        return more | {
            "job": self.options.job,
            "kind": self._kind,
            "needs_equal_arguments": self.options.needs_equal_arguments,
            "is_known_by_secret": self.options.has_default_job and bool(self.options.secret),
            "arguments": self._arguments,
            "status": self.status.as_json(),
            "learners": [self.address, *self.peers],
            "absent_hosts": self._absent_hosts(),
        }

    def _absent_hosts(self) -> list[Address]:
        present = set(map(self._rendezvous_of, [self.address, *self.peers]))
        return [host for host in self._hosts if host not in present]

    def _accept_greeting(self, greeting: dict[str, Any], link: Link, is_kept: bool) -> tuple[Peer | None, set[Address]]:
        """Return the sender of a greeting if the link is to be kept, and the learners that it lists."""
        own = f"{self.options.job} {self._kind}"
        its = " ".join(field(greeting, key, str) for key in ("job", "kind"))
        if its != own:
            raise Refused(f"its job is {its!r:.200}, and this one is {own!r}. Use the same --job and --places")
        with decoding("a greeting"):
            other, *listed = map(_address, greeting["learners"])
            absent_hosts = list(map(_address, greeting["absent_hosts"]))
        status = Status.parse(greeting.get("status"))
        if other == self.address and status.born != self.status.born:
            raise Refused(f"it advertises {other}, too: give each its own --advertise or --ports")
        if Stage.ENDED in (self.status.stage, status.stage):
            return None, {other, *listed}
        if field(greeting, "arguments", int) != self._arguments:
            if self.options.needs_equal_arguments and field(greeting, "needs_equal_arguments", bool):
                raise OtherExperiment(
                    "its script has other arguments. For a second experiment, choose another port in --meet. If only "
                    f"paths or devices differ, name the job: --job '{self.options.job}'"
                )
            self._warn_once(
                ("arguments", greeting["arguments"]),
                f"the script of the learner at {other} has other arguments, and their weights will be averaged. "
                "If these are two experiments, stop them and give each its own --job",
            )
        self._remember_hosts([*(host for host in absent_hosts if host not in self._hosts), self._rendezvous_of(other)])
        peer = Peer(other, Outbox(link, self.changed, self._fail), status, self.changed) if is_kept else None
        return peer, {other, *listed}


def _may_take_name(newcomer: dict[str, Any], member: dict[str, Any]) -> bool:
    """Return whether a learner may join a job that was started with another --meet, given the greetings of both.

    Without --job, a job is named after its first --meet. A second experiment may use one of its hosts, its port and its
    secret by accident, so the script's arguments must be equal too.
    """
    both = newcomer, member
    return (
        newcomer.get("job") != member.get("job")
        and all(each.get("is_known_by_secret") for each in both)
        and all(newcomer.get(key) == member.get(key) for key in ("kind", "arguments"))
        and [Status.parse(each.get("status")).place is None for each in both] == [True, False]
    )


def _address(pair: Any) -> Address:
    host, port = pair
    return Address(str(host), range(2**16).index(port))  # raises ValueError for an invalid port
