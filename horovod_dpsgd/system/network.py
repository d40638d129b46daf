"""This host's network interfaces: their speeds, and which one other hosts reach. Nothing is sent."""

import array
import fcntl
import os
import socket
import struct
from contextlib import suppress

# <linux/sockios.h>
SIOCGIFADDR = 0x8915
SIOCETHTOOL = 0x8946
# <linux/ethtool.h>: a command, and of its struct the command and the two halves of the speed, which is -1 if unknown
ETHTOOL_GSET = 1
ETHTOOL_CMD = struct.Struct("I8xH14xh14x")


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
    address = address_towards(host)
    for name, its_address in addresses().items():
        if its_address == address:
            os.environ["GLOO_SOCKET_IFNAME"] = name


def reported_speed(name: str) -> int | None:
    """Return the Mbit/s that an interface reports, if any."""
    settings = array.array("B", ETHTOOL_CMD.pack(ETHTOOL_GSET, 0, 0))
    with suppress(OSError):  # the driver reports nothing
        _ask_interface(name, SIOCETHTOOL, settings.buffer_info()[0])
    _, low, high = ETHTOOL_CMD.unpack(settings)
    speed = high << 16 | low
    return speed if speed > 0 else None


def addresses() -> dict[str, str]:
    """Return the IPv4 address of each interface that has one."""
    found = {}
    for _, name in socket.if_nameindex():
        with suppress(OSError):  # the interface has no IPv4 address
            found[name] = socket.inet_ntoa(_ask_interface(name, SIOCGIFADDR)[20:24])
    return found


def _ask_interface(name: str, request: int, pointer: int = 0) -> bytes:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        return fcntl.ioctl(probe, request, struct.pack("16sP16x", name.encode(), pointer))
