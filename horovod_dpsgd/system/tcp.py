"""Read the kernel's statistics of this process's TCP connections. MPI and gloo do not expose their sockets.

By default Linux repeats the slow start after a pause, unless the congestion control is BBR. Two random partners meet
only now and then, so each of their messages would take several round trips.
"""

import os
import socket
import struct
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from horovod_dpsgd.system import network

SETTING = Path("/proc/sys/net/ipv4/tcp_slow_start_after_idle")
SLOW_START_ADVICE = (
    "the hosts are far apart, and TCP slows down after each pause, so an exchange takes several round trips: "
    "run `sysctl -w net.ipv4.tcp_slow_start_after_idle=0` on each host"
)
MIN_RTT = struct.Struct("148xi")  # of tcp_info in <linux/tcp.h>. Unlike the mean, it does not grow with the load
COUNTERS = struct.Struct("120xQQ16xII")  # of the same: bytes_acked, bytes_received, data_segs_in and data_segs_out
DISTANT_RTT = 10_000  # microseconds


class Flow(NamedTuple):
    """One direction of a connection to another host."""

    interface: str
    peer: str
    source_port: int
    target_port: int
    is_incoming: bool


class Delivered(NamedTuple):
    """What a flow has carried. Packets without data do not count."""

    nbytes: int
    packets: int


def slows_down_when_idle(connection: socket.socket) -> bool:
    """Return whether this is a TCP connection to a distant host that repeats its slow start."""
    with suppress(OSError, struct.error):  # it is not TCP, or this kernel does not tell
        (round_trip,) = MIN_RTT.unpack(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, MIN_RTT.size))
        is_bbr = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).startswith(b"bbr")
        return round_trip >= DISTANT_RTT and not is_bbr and int(SETTING.read_text()) != 0
    return False


def any_slows_down_when_idle(peers: Collection[str]) -> bool:
    """Return whether a connection to one of these IPv4 addresses repeats its slow start."""
    return any(slows_down_when_idle(connection) and peer in peers for connection, _, peer in _connections())


def round_trip_seconds() -> float:
    """Return the shortest round trip of the connection to another host that is busiest both ways, or 0."""
    found = [(0, 0)]
    for connection, own, peer in _connections():
        if peer == own:
            continue
        with suppress(OSError, struct.error):  # it is not TCP, or this kernel does not tell
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, COUNTERS.size)
            bytes_out, bytes_in, _, _ = COUNTERS.unpack(info)
            found.append((min(bytes_out, bytes_in), *MIN_RTT.unpack_from(info)))
    _, microseconds = max(found)
    return microseconds / 1e6


def bytes_received() -> Counter[str]:
    """Return what the open connections to other hosts have received so far, by the name of their interface."""
    received: Counter[str] = Counter()
    for flow, amount in delivered().items():
        if flow.is_incoming:
            received[flow.interface] += amount.nbytes
    return received


def delivered() -> dict[Flow, Delivered]:
    """Return what each open connection to another host has delivered so far, in either direction."""
    interfaces = {address: name for name, address in network.addresses().items()}
    flows = {}
    for connection, own, peer in _connections():
        if peer == own or peer in interfaces:
            continue
        with suppress(OSError, struct.error):  # it is not TCP, or this kernel does not tell
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, COUNTERS.size)
            bytes_out, bytes_in, packets_in, packets_out = COUNTERS.unpack(info)
            interface = interfaces.get(own, own)
            own_port = connection.getsockname()[1]
            peer_port = connection.getpeername()[1]
            flows[Flow(interface, peer, peer_port, own_port, is_incoming=True)] = Delivered(bytes_in, packets_in)
            flows[Flow(interface, peer, own_port, peer_port, is_incoming=False)] = Delivered(bytes_out, packets_out)
    return flows


def _connections() -> Iterator[tuple[socket.socket, str, str]]:
    """Yield each connected IP socket of this process, with its own address and its peer's."""
    for descriptor in os.listdir("/proc/self/fd"):
        try:  # with this type Python leaves the socket's blocking mode alone, also after `setdefaulttimeout`
            connection = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=int(descriptor))
        except OSError:  # it is no socket
            continue
        try:
            if connection.family in (socket.AF_INET, socket.AF_INET6):
                own = connection.getsockname()[0].removeprefix("::ffff:")
                peer = connection.getpeername()[0].removeprefix("::ffff:")
                yield connection, own, peer
        except OSError:  # it is not connected
            continue
        finally:
            connection.detach()  # its owner closes it
