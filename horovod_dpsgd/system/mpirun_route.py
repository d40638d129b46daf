"""Find out from the kernel's tables how Open MPI 5's daemon on this host has reached mpirun. Nothing is sent."""

import re
import sys
from contextlib import suppress
from ipaddress import ip_address, ip_network
from pathlib import Path

from horovod_dpsgd.system import network


def only_interface() -> str | None:
    """Return the interface of the daemon's connection; None if this host shares another subnet with mpirun's."""
    with suppress(OSError, ValueError):  # no ancestor is such a daemon, as on mpirun's own host
        process = Path("/proc/self")
        while not (uri := re.search(r";tcp://([\d.,]+):(\d+):([\d,]+)", (process / "cmdline").read_text("latin-1"))):
            process = Path("/proc", (process / "stat").read_text().rpartition(")")[2].split()[1])  # its parent
        own = {address: name for name, address in network.addresses().items()}
        unanswered = re.findall(r"(?m)^(\S+) +\S+ +0x0 ", Path("/proc/net/arp").read_text())
        connections = Path("/proc/net/tcp").read_text()
        found = None
        for address, bits in zip(uri[1].split(","), uri[3].split(","), strict=True):
            if address in own or address in unanswered or not (source := network.address_towards(address)):
                continue
            if f"{int.from_bytes(ip_address(address).packed, sys.byteorder):08X}:{int(uri[2]):04X} 01" in connections:
                found = own.get(source)  # state 01 is ESTABLISHED
            elif ip_address(source) in ip_network(f"{address}/{bits}", strict=False):
                return None
        return found
    return None
