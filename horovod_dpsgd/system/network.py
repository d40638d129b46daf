"""Find the network interface by which other hosts reach this one. Only the routing table is read: nothing is sent."""

import fcntl
import os
import socket
import struct
from contextlib import suppress

SIOCGIFADDR = 0x8915  # <linux/sockios.h>


def address_towards(host: str) -> str | None:
    """Return this host's IPv4 address on the route to `host`; None if there is no route, or it is the loopback."""
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((host, 1))
        address: str = probe.getsockname()[0]
        return None if address.startswith("127.") else address
    return None


def choose_interface_for_gloo(host: str) -> None:
    """Set GLOO_SOCKET_IFNAME to the interface that leads to `host`, if gloo would listen on the loopback device.

    gloo listens at the address of this host's name. That is often 127.0.1.1, or unknown. NCCL skips the loopback.
    """
    if "GLOO_SOCKET_IFNAME" in os.environ or address_towards(socket.gethostname()):
        return
    if name := interfaces().get(address_towards(host) or ""):
        os.environ["GLOO_SOCKET_IFNAME"] = name


def interfaces() -> dict[str, str]:
    """Return the names of this host's interfaces by their IPv4 addresses."""
    names = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            with suppress(OSError):  # the interface has no IPv4 address
                answer = fcntl.ioctl(probe, SIOCGIFADDR, struct.pack("40s", name.encode()))
                names[socket.inet_ntoa(answer[20:24])] = name
    return names
