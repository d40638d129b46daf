"""Send and receive bytes over one TCP connection, from coroutines.

Plain sockets are used because a wait for gloo cannot be interrupted: each learner that falls silent would leave a
thread and a connection behind. asyncio's streams would copy every tensor, and need the GIL for every piece of it.
"""

import asyncio
import fcntl
import os
import socket
import ssl
import struct
import termios
import time
import uuid
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job.elastic.background import in_idle_worker
from horovod_dpsgd.job.elastic.malformed import Malformed, decoding
from horovod_dpsgd.job.elastic.options import Address, family_of

LARGE = 2**20  # bytes. A worker thread does transfers of this size or more, in one call without the GIL
TRANSFER_TIMEOUT = struct.pack("ll", 0, 250_000)  # a timeval, after which such a call returns a partial result
PIECE = 2**20  # bytes that are encrypted or decrypted before other connections have their turn
MIN_WINDOW = 2**13  # bytes, for `write_gently`
MAX_ROUND_TRIPS = 64  # for `write_gently`
QUEUE_SECONDS = 0.05  # for `write_gently`
MIN_RTT = struct.Struct("148xI")  # tcpi_min_rtt in Linux's struct tcp_info
CLOSED = "the connection was closed"


_sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()


class Connection:
    """Moves bytes over a TCP socket, in the clear or by TLS.

    One coroutine may write while another reads. Both raise OSError once the connection is broken.

    Attributes:
        silent: Seconds since the last received byte. The owner increases it as time passes.
        received: All bytes so far.
    """

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._reason = CLOSED
        self.silent = 0.0
        self.received = 0
        self._tls: ssl.SSLObject | None = None
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        connection.settimeout(None)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, TRANSFER_TIMEOUT)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, TRANSFER_TIMEOUT)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)

    async def read(self, size: int) -> bytes:
        data = bytearray(size)
        await self.read_into(memoryview(data))
        return bytes(data)

    async def read_into(self, memory: memoryview) -> None:
        if self._tls is None:
            return await self._move(memory, is_reading=True)
        while memory:
            try:
                size: Any = self._tls.read(min(len(memory), PIECE), memory)  # an int, as it gets a buffer
            except ssl.SSLWantReadError:
                await self._receive_encrypted()
            except ssl.SSLError as error:
                raise Malformed(f"data was changed on its way ({error.reason})") from error
            else:
                if not size:
                    raise ConnectionError(self._reason)
                memory = memory[size:]

    async def write(self, data: bytes | memoryview) -> None:
        memory = memoryview(data)
        if self._tls is None:
            return await self._move(memory, is_reading=False)
        while memory:
            memory = memory[self._tls.write(memory[:PIECE]) :]
            await self._send_encrypted()

    async def write_gently(self, memory: memoryview) -> None:
        """Like `write`, but with little more in flight than the link carries in a round trip.

        TCP fills a slow link's queue until packets are lost. The host's other connections then stall for seconds.
        """
        least = max(MIN_WINDOW, len(memory) // MAX_ROUND_TRIPS)
        written = 0
        history = deque[tuple[float, int]]()  # recent times, and the bytes that were acknowledged by then
        while written < len(memory):
            in_flight, round_trip = self._flight()
            now = time.monotonic()
            history.append((now, written - in_flight))
            while history[0][0] < now - 2 * round_trip - QUEUE_SECONDS:
                history.popleft()
            room = max(least, history[-1][1] - history[0][1]) - in_flight
            if room > least / 3:
                await self.write(memory[written : written + room])
                written += room
            else:
                self._socket.send(b"", socket.MSG_DONTWAIT)  # it raises if the connection is broken
                await asyncio.sleep(QUEUE_SECONDS / 10)

    def _flight(self) -> tuple[int, float]:
        """Return the bytes that are not acknowledged yet, and the seconds of the quickest round trip."""
        try:
            (in_flight,) = struct.unpack("i", fcntl.ioctl(self._socket, termios.TIOCOUTQ, bytes(4)))
            (micros,) = MIN_RTT.unpack(self._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, MIN_RTT.size))
        except OSError, struct.error:  # sandboxes such as gVisor do not tell, so there TCP alone sets the pace
            return 0, 0.0
        return in_flight, micros / 1e6

    async def start_tls(self, context: ssl.SSLContext) -> bytes:
        """Encrypt all that follows. Returns the other side's certificate, if it has shown one."""
        self._tls = context.wrap_bio(self._incoming, self._outgoing, context.protocol == ssl.PROTOCOL_TLS_SERVER)
        while True:
            with suppress(ssl.SSLWantReadError):
                self._tls.do_handshake()
                return self._tls.getpeercert(binary_form=True) or b""  # the next write sends what is left
            await self._send_encrypted()
            await self._receive_encrypted()

    async def _send_encrypted(self) -> None:
        await self._move(memoryview(self._outgoing.read()), is_reading=False)
        await asyncio.sleep(0)

    async def _receive_encrypted(self) -> None:
        await _until_ready(self._socket, is_reading=True)
        with suppress(BlockingIOError):
            self._incoming.write(self._checked(partial(self._socket.recv, PIECE, socket.MSG_DONTWAIT)))

    def local_route(self) -> list[Any] | None:
        """If both ends have one IP address, return what both see alike unless a tunnel or a network is between."""
        own, own_port, *_ = self._socket.getsockname()
        other, other_port, *_ = self._socket.getpeername()
        return [boot_id(), own, *sorted([own_port, other_port])] if own == other else None

    def interrupt(self, reason: str | None = None) -> None:
        """Break the connection, and wake the coroutines that use it. The one that reads raises `reason`."""
        self._reason = reason or self._reason
        with suppress(OSError):  # it is broken already
            self._socket.shutdown(socket.SHUT_RDWR)

    @contextmanager
    def within(self, seconds: float) -> Iterator[None]:
        """Break the connection if the block takes longer."""
        timer = asyncio.get_running_loop().call_later(seconds, self.interrupt, f"no answer in {seconds:g} s")
        try:
            yield
        finally:
            timer.cancel()

    def _receive(self, memory: memoryview, flags: int) -> int:
        return self._checked(partial(self._socket.recv_into, memory, 0, flags))

    def _checked[Received: (int, bytes)](self, receive: Callable[[], Received]) -> Received:
        """Call `receive`. An interruption shows as the end of the stream, or as a reset if more data has arrived."""
        try:
            received = receive()
            if received:
                self.silent = 0.0
                self.received += received if isinstance(received, int) else len(received)
                return received
        except ConnectionResetError:
            if self._reason == CLOSED:
                raise
        raise ConnectionError(self._reason)

    async def _move(self, memory: memoryview, is_reading: bool) -> None:
        move: Callable[[memoryview, int], int] = self._receive if is_reading else self._socket.send
        worker = None
        while memory:
            with suppress(BlockingIOError):  # nothing can be moved yet
                memory = memory[await worker if worker else move(memory, socket.MSG_DONTWAIT) :]
            if memory:
                await _until_ready(self._socket, is_reading)
                worker = in_idle_worker(partial(move, memory, socket.MSG_WAITALL)) if len(memory) >= LARGE else None


def boot_id() -> str:
    """Return a name of the running kernel. Two hosts at the ends of a tunnel may see the same address and ports."""
    path = Path("/proc/sys/kernel/random/boot_id")
    return path.read_text() if os.access(path, os.R_OK) else uuid.uuid4().hex  # without it every link is encrypted


async def _until_ready(connection: socket.socket, is_reading: bool) -> None:
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    descriptor = connection.fileno()
    (loop.add_reader if is_reading else loop.add_writer)(descriptor, ready.set)
    try:
        await ready.wait()
    finally:
        (loop.remove_reader if is_reading else loop.remove_writer)(descriptor)


async def accept(listener: socket.socket) -> tuple[socket.socket, Any]:
    """Unlike the loop's `sock_accept`, this is safe to cancel, and a flood of clients cannot starve other tasks."""
    while True:
        await _until_ready(listener, is_reading=True)
        with suppress(BlockingIOError):
            connection, origin = listener.accept()
            return not_inherited(connection), origin


async def connect(address: Address, timeout: float, source: str | None = None) -> socket.socket:
    """Try each IP address of a host, from the IP address `source` if possible. Raises the last one's OSError."""
    loop = asyncio.get_running_loop()
    try:
        found = socket.getaddrinfo(*address, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror, ValueError:  # a name, whose lookup may block
        with decoding("the address"):
            found = await loop.getaddrinfo(*address, type=socket.SOCK_STREAM)
    own_family = family_of(source or "")
    for family, kind, _, _, target in sorted(found, key=lambda entry: entry[0] == own_family, reverse=True):
        connection = not_inherited(socket.socket(family, kind))
        connection.setblocking(False)
        try:
            if source and family == own_family:  # firewalls and routes may depend on it
                with suppress(OSError):  # without it each closed connection blocks a port for a minute
                    connection.setsockopt(socket.IPPROTO_IP, socket.IP_BIND_ADDRESS_NO_PORT, True)
                connection.bind((source, 0))
            await asyncio.wait_for(loop.sock_connect(connection, target), timeout)
            return connection
        except (TimeoutError, OSError) as error:
            connection.close()
            code = getattr(error, "errno", 0)
            reason = os.strerror(code) if code else f"no answer in {timeout:g} s"
    raise ConnectionError(reason)


def listen(host: str, ports: Sequence[int]) -> socket.socket:
    """Listen on the first of `ports` that is free. Raises MachineError if none is."""
    for port in ports:
        try:
            listener = socket.create_server((host, port), family=family_of(host), backlog=socket.SOMAXCONN)
        except OSError as error:
            reason = os.strerror(error.errno or 0)
        else:
            listener.setblocking(False)
            return not_inherited(listener)
    raise MachineError(f"cannot listen at {host} on any port from {ports[0]} to {ports[-1]}: {reason}")


def not_inherited(connection: socket.socket) -> socket.socket:
    """Close this socket in forked processes. A data loader's workers would keep it open after the learner's death."""
    _sockets.add(connection)
    return connection


def _close_inherited() -> None:
    for connection in _sockets:
        connection.close()


os.register_at_fork(after_in_child=_close_inherited)
