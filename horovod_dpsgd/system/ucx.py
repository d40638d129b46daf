"""Configure UCX's transport over TCP, which MPICH uses on plain Ethernet, and Open MPI on request."""

import os
import socket

DEFAULTS = {
    # UCX's own Put frees its header if a read in its middle finds no data, and then crashes. UCX can emulate it
    "UCX_TCP_PUT_ENABLE": "n",
    # UCX gives up an idle connection within half a minute of an outage. These are the values of `tcp.keep_alive`
    "UCX_TCP_KEEPINTVL": "6s",
    "UCX_TCP_KEEPCNT": "127",
}


def configure_tcp() -> None:
    """Set the variables that the user has not set. Call it before MPI starts."""
    if _may_use_tcp():  # UCX warns of each variable that it does not use
        for name, value in DEFAULTS.items():
            os.environ.setdefault(name, value)


def _may_use_tcp() -> bool:
    """Return whether the user's choice of transports and devices allows it. "^a,b" allows all but those two."""
    transports = os.environ.get("UCX_TLS", "all")
    devices = os.environ.get("UCX_NET_DEVICES", "all")
    names = {name.partition(":")[0] for name in transports.removeprefix("^").split(",")}
    if names.isdisjoint({"all", "tcp"}) != transports.startswith("^"):
        return False
    if devices == "all" or devices.startswith("^"):
        return True
    return any(name in devices.split(",") for _, name in socket.if_nameindex())
