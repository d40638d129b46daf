"""Keep this rank's TCP connections to the job's other hosts alive, and notice outages of the network.

A firewall or NAT forgets a connection that is silent for some minutes, as during an evaluation. MPI, gloo and NCCL send
no keep-alives, and open their connections when they first need them. So a thread looks for new ones.
"""

import atexit
import math
import threading
import time
from collections.abc import Mapping

from horovod_dpsgd.system import tcp

LOOK_EVERY = 5.0  # seconds


class KeepAlive:
    """Looks after the connections to some hosts.

    Args:
        hosts: The name of each host, by its addresses.

    Attributes:
        silent_hosts: Those that did not answer at the last look.
        silent_at: The `time.perf_counter()` of the last look at which there were any.
    """

    def __init__(self, hosts: Mapping[str, str]) -> None:
        self.hosts = hosts
        self.silent_hosts: list[str] = []
        self.silent_at = -math.inf

    def start(self) -> None:
        """Look at the connections now, and from time to time until this process ends."""
        has_ended = threading.Event()

        def repeat() -> None:
            while not has_ended.wait(LOOK_EVERY):
                self.look()

        self.look()
        threading.Thread(target=repeat, name="horovod_dpsgd-keepalive", daemon=True).start()
        atexit.register(has_ended.set)

    def look(self) -> None:
        """Turn on keep-alives for new connections, and note which hosts do not answer."""
        silent = set()
        for connection, _, peer in tcp.connections():
            if peer in self.hosts:
                tcp.keep_alive(connection)
                if tcp.is_unanswered(connection):
                    silent.add(self.hosts[peer])
        self.silent_hosts = sorted(silent)
        if silent:
            self.silent_at = time.perf_counter()
