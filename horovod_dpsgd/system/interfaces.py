"""Find out what kind of device each network interface is, and how fast it is.

The kernel is asked directly, because /sys/class/net may show the interfaces of another network namespace.
"""

import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from enum import IntEnum
from typing import NamedTuple

from horovod_dpsgd.system import network

# <linux/rtnetlink.h>: nlmsghdr and ifinfomsg, with the length, the type, the flags and the interface's index
LINK_MESSAGE = struct.Struct("IHH12xi8x")
RTM_GETLINK = 18
NLM_F_REQUEST = 1
ATTRIBUTE = struct.Struct("HH")
IFLA_MASTER = 10
IFLA_LINKINFO = 18
IFLA_INFO_KIND = 1
TUNNELS = {"tun", "wireguard", "ovpn", "ovpn-dco", "vxlan", "geneve", "gre", "gretap", "ipip", "sit", "vti", "xfrm"}
LINK_LOCAL = "169.254."  # a server's management controller offers a USB port with the same such address on every host
TUN_DEFAULT_SPEEDS = (10, 10_000)  # Mbit/s, of older and newer kernels. Any other speed has been set on purpose


class Kind(IntEnum):
    """The kinds of interface, from the likeliest to be a fast way to other hosts to the least likely."""

    PHYSICAL = 0  # also a bond, a VLAN or a bridge on top of one
    VETH = 1  # a container's way out
    TUNNEL = 2
    HOST_ONLY = 3  # such as docker0, which has the same address on every host


class Interface(NamedTuple):
    """A network interface of this host.

    Attributes:
        speed: The speed in Mbit/s, if it is known. Virtual devices report 10 Gbit/s whatever they carry.
    """

    kind: Kind
    speed: int | None = None


def with_addresses() -> dict[str, Interface]:
    """Return the interfaces that have an IPv4 address, by name."""
    found = {}
    for name, address in network.addresses().items():
        if address.startswith(LINK_LOCAL):
            found[name] = Interface(Kind.HOST_ONLY)
        else:
            found[name] = _describe(name)
    return found


def _describe(name: str) -> Interface:
    driver = _link(name).driver
    speed = network.reported_speed(name)
    if driver == "bridge":
        ports = (_describe(port) for _, port in socket.if_nameindex() if _link(port).master == name)
        return next((port for port in ports if port.kind is Kind.PHYSICAL), Interface(Kind.HOST_ONLY))
    if driver == "tun" and speed and speed not in TUN_DEFAULT_SPEEDS:
        return Interface(Kind.PHYSICAL, speed)
    kind = Kind.TUNNEL if driver in TUNNELS else {"veth": Kind.VETH, "dummy": Kind.HOST_ONLY}.get(driver, Kind.PHYSICAL)
    return Interface(kind, speed if kind is Kind.PHYSICAL else None)


class _Link(NamedTuple):
    driver: str = ""  # empty for hardware
    master: str | None = None  # the bridge or bond of which it is a port


def _link(name: str) -> _Link:
    # A sandbox may forbid netlink, and a container's interface may be gone by now
    with suppress(OSError), socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as kernel:
        kernel.send(LINK_MESSAGE.pack(LINK_MESSAGE.size, RTM_GETLINK, NLM_F_REQUEST, socket.if_nametoindex(name)))
        link = dict(_attributes(kernel.recv(2**16)[LINK_MESSAGE.size :]))
        driver = dict(_attributes(link.get(IFLA_LINKINFO, b""))).get(IFLA_INFO_KIND, b"")
        master = socket.if_indextoname(*struct.unpack("I", link[IFLA_MASTER])) if IFLA_MASTER in link else None
        return _Link(driver.rstrip(b"\0").decode(), master)
    return _Link()


def _attributes(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the value of each netlink attribute. They are padded to multiples of four bytes."""
    while len(data) >= ATTRIBUTE.size:
        length, number = ATTRIBUTE.unpack_from(data)
        yield number, data[ATTRIBUTE.size : length]
        data = data[max(ATTRIBUTE.size, length + -length % 4) :]
