"""Find TCP connections that lose their speed while they are idle, from the kernel's statistics. Nothing is sent.

By default Linux repeats the slow start after a pause, unless the congestion control is BBR. Two random partners meet
only now and then, so each of their messages would take several round trips.
"""

import os
import socket
import struct
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

SETTING = Path("/proc/sys/net/ipv4/tcp_slow_start_after_idle")
SLOW_START_ADVICE = (
    "the hosts are far apart, and TCP slows down after each pause, so an exchange takes several round trips: "
    "run `sysctl -w net.ipv4.tcp_slow_start_after_idle=0` on each host"
)
MIN_RTT = struct.Struct("148xi")  # of tcp_info in <linux/tcp.h>. Unlike the mean, it does not grow with the load
DISTANT_RTT = 10_000  # microseconds


def slows_down_when_idle(connection: socket.socket) -> bool:
    """Return whether this is a TCP connection to a distant host that repeats its slow start."""
    with suppress(OSError, struct.error):  # it is not TCP, or this kernel does not tell
        (round_trip,) = MIN_RTT.unpack(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, MIN_RTT.size))
        is_bbr = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).startswith(b"bbr")
        return round_trip >= DISTANT_RTT and not is_bbr and int(SETTING.read_text()) != 0
    return False


def any_slows_down_when_idle(peers: Collection[str]) -> bool:
    """Test this process's connections to these IPv4 addresses. MPI and gloo do not expose their sockets."""
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # it is no connected socket
            # With this type Python leaves the socket's blocking mode alone, also after `setdefaulttimeout`
            connection = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=int(descriptor))
            try:
                if slows_down_when_idle(connection) and connection.getpeername()[0].removeprefix("::ffff:") in peers:
                    return True
            finally:
                connection.detach()
    return False
