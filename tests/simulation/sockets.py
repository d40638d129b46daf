"""TCP in memory. A connection keeps the order of its bytes, and delays them while the two hosts are partitioned."""

import asyncio
import itertools
import zlib
from collections import deque

from horovod_dpsgd.errors import MachineError

from .scheduler import now, scheduler

RETRANSMISSION = 0.4  # seconds between two attempts to cross a partition
PACKET_SECONDS = 0.5  # a longer transfer arrives in parts, or its receiver would take the link for silent


class Network:
    """isolated: by address, the time until which a host reaches no other.

    broken_routes: by a set of two addresses, the time until which they do not reach each other.
    late: by the addresses of a sender and a receiver, the time until which packets are held back.
    trace: a checksum of the time and the size of every packet, by which a replay is compared.
    """

    def __init__(self):
        self.latency, self.bytes_per_second = 0.001, 1e7
        self.isolated, self.broken_routes, self.listeners, self.trace = {}, {}, {}, 0
        self.late = {}
        self._ports = itertools.count(40_000)

    def is_partitioned(self, one, other):
        route = self.broken_routes.get(frozenset((one, other)), 0)
        return one != other and max(self.isolated.get(one, 0), self.isolated.get(other, 0), route) > now()

    def listen(self, host, ports):
        if (address := (host, ports[0] or next(self._ports))) in self.listeners:
            raise MachineError(f"{address} is in use")
        self.listeners[address] = listener = Listener(scheduler.current.process, address)
        return listener

    async def accept(self, listener):
        while not listener.arrived:
            await listener.until_readable()
        socket = listener.arrived.popleft()
        return socket, socket.getpeername()

    async def connect(self, address, timeout, source=None):
        process, deadline = scheduler.current.process, now() + timeout
        await asyncio.sleep(2 * self.latency)
        while self.is_partitioned(process.host.address, address.host):
            if now() > deadline:
                raise ConnectionError(f"no answer in {timeout:g} s")
            await asyncio.sleep(RETRANSMISSION)
        if not (listener := self.listeners.get(tuple(address))):
            raise ConnectionError("Connection refused")
        near, far = Socket(process, (process.host.address, next(self._ports))), Socket(listener.process, tuple(address))
        near.other, far.other = far, near
        listener.receive(far)
        return near


network = Network()


class Endpoint:
    """What listeners and connections share. arrived: what is ready to be read."""

    def __init__(self, process, address, arrived):
        self.process, self._address, self.arrived, self._reader = process, address, arrived, None
        process.sockets.append(self)

    def getsockname(self):
        return self._address

    async def until_readable(self):
        if not self._is_readable():
            self._reader = self.process.loop.create_future()
            await self._reader

    def _is_readable(self):
        return bool(self.arrived)

    def _wake_reader(self):
        reader, self._reader = self._reader, None
        if reader and not reader.cancelled():
            reader.set_result(None)
            reader.get_loop()._write_to_self()

    def __enter__(self):
        return self

    def __exit__(self, *_exception):
        self.close()


class Listener(Endpoint):
    def __init__(self, process, address):
        super().__init__(process, address, deque())

    def receive(self, socket):
        self.arrived.append(socket)
        self._wake_reader()

    def close(self):
        del network.listeners[self._address]
        self.process.sockets.remove(self)
        for socket in self.arrived:
            socket.close()


class Socket(Endpoint):
    """One end of a connection. An empty packet ends the stream."""

    def __init__(self, process, address):
        super().__init__(process, address, bytearray())
        self.other, self._in_flight, self._idle_at = None, deque(), 0.0
        self._is_closed = self._has_stream_ended = False

    def getpeername(self):
        return self.other.getsockname()

    def settimeout(self, _seconds):
        """The package never blocks on a socket unless a message is large."""

    def setsockopt(self, *_option):
        """No option changes what is delivered."""

    def getsockopt(self, *_option):
        raise OSError("there is no kernel to ask")

    def fileno(self):
        raise OSError("there is no kernel to ask")

    def send(self, data, _flags=0):
        if self._is_closed:
            raise BrokenPipeError
        size = int(PACKET_SECONDS * network.bytes_per_second)
        for start in range(0, len(data), size):
            self._transmit(bytes(data[start : start + size]))
        return len(data)

    def recv_into(self, memory, *_flags):
        if not self._is_readable():
            raise BlockingIOError
        size = min(len(memory), len(self.arrived))
        memory[:size] = self.arrived[:size]
        del self.arrived[:size]
        return size

    def shutdown(self, _how=None):
        if not self._is_closed:
            self._transmit(b"")
            self._end()

    close = shutdown

    def reset(self, is_one_sided):
        """Break the connection, and lose what is on its way. is_one_sided: the other end only hears nothing more."""
        for socket in (self,) if is_one_sided else (self, self.other):
            socket._in_flight.clear()
            if not socket._is_closed:
                socket._end()

    def _end(self):
        self._is_closed = self._has_stream_ended = True
        self.process.sockets.remove(self)
        self._wake_reader()

    def _is_readable(self):
        return bool(self.arrived) or self._has_stream_ended

    def _transmit(self, data):
        late = network.late.get((self._address[0], self.getpeername()[0]), 0)
        self._idle_at = max(self._idle_at, now(), late) + len(data) / network.bytes_per_second
        self._in_flight.append(data)
        scheduler.call_at(self._idle_at + network.latency * scheduler.random.uniform(1, 2), self._deliver)

    def _deliver(self):
        if not self._in_flight or self.other._is_closed:
            return
        if network.is_partitioned(self._address[0], self.getpeername()[0]):
            scheduler.call_at(now() + RETRANSMISSION, self._deliver)
            return
        data = self._in_flight.popleft()
        network.trace = zlib.crc32(b"%r %d" % (now(), len(data)), network.trace)
        self.other.arrived += data
        self.other._has_stream_ended |= not data
        self.other._wake_reader()
