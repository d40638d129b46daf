"""Inspect and configure this process's TCP connections through the kernel. MPI and gloo do not expose their sockets.

By default Linux repeats the slow start after a pause, unless the congestion control is BBR. Two random partners meet
only now and then, so each of their messages would take several round trips.
"""

import os
import socket
import struct
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from horovod_dpsgd.system import network

SETTING = Path("/proc/sys/net/ipv4/tcp_slow_start_after_idle")
SLOW_START_ADVICE = (
    "the hosts are far apart, and TCP slows down after each pause, so an exchange takes several round trips: "
    "run `sysctl -w net.ipv4.tcp_slow_start_after_idle=0` on each host"
)
BBR_ADVICE = (
    "the hosts are far apart, and their TCP slows down at each lost packet, which BBR does not: "
    "run `sysctl -w net.ipv4.tcp_congestion_control=bbr` on each host"
)
UNANSWERED = struct.Struct("2xBB")  # of tcp_info: the retransmissions and the probes since the last answer
MIN_RTT = struct.Struct("148xi")  # of tcp_info in <linux/tcp.h>. Unlike the mean, it does not grow with the load
COUNTERS = struct.Struct("120xQQ16xII")  # of the same: bytes_acked, bytes_received, data_segs_in and data_segs_out
DISTANT_RTT = 10_000  # microseconds
# A probe after 10 s of silence, and then one every 6 s until it is answered. Linux allows at most 127, which last as
# long as it retransmits data: 13 minutes
KEEPALIVE_IDLE = 10
KEEPALIVE_INTERVAL = 6
KEEPALIVE_PROBES = 127
# TCP doubles its pauses during an outage, up to 120 s. Timers that long may fire some seconds late
LONGEST_BACKOFF = 130.0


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


def is_distant_without_bbr(connection: socket.socket) -> bool:
    """Return whether this is a TCP connection to a distant host, with a congestion control other than BBR."""
    with suppress(OSError, struct.error):  # it is not TCP, or this kernel does not tell
        (round_trip,) = MIN_RTT.unpack(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, MIN_RTT.size))
        is_bbr = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).startswith(b"bbr")
        return round_trip >= DISTANT_RTT and not is_bbr
    return False


def slows_down_when_idle(connection: socket.socket) -> bool:
    """Return whether this is a TCP connection to a distant host that repeats its slow start."""
    with suppress(OSError):  # a sandbox may hide the setting
        return is_distant_without_bbr(connection) and int(SETTING.read_text()) != 0
    return False


def keep_alive(connection: socket.socket) -> None:
    """Let the kernel probe this connection while it is idle, unless its owner has chosen when to do that."""
    # An error means that it is not TCP, or that its owner has just closed it
    with suppress(OSError), socket.socket(connection.family) as untouched:
        default = untouched.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)
        if connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) != default:
            return
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_INTERVAL)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, True)
        if default > KEEPALIVE_IDLE:  # last, so that the time for which it has been idle counts
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_IDLE)


def is_unanswered(connection: socket.socket) -> bool:
    """Return whether the peer's kernel has failed to answer twice in a row. It answers even if its process hangs."""
    with suppress(OSError, struct.error):  # it is not TCP, or this kernel does not tell
        return sum(UNANSWERED.unpack(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, UNANSWERED.size))) >= 2
    return False


def own_addresses() -> set[str]:
    """Return this host's IPv4 addresses, and any others that this process's connections use."""
    return {*network.addresses().values(), *(own for _, own, _ in connections())}


def round_trip_seconds() -> float:
    """Return the shortest round trip of the connection to another host that is busiest both ways, or 0."""
    found = [(0, 0)]
    for connection, own, peer in connections():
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
    for connection, own, peer in connections():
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


def connections() -> Iterator[tuple[socket.socket, str, str]]:
    """Yield each connected IP socket of this process, with its own address and its peer's. Do not keep or close it."""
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
