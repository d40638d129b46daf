"""Find out whether this host and others can connect to each other on a random TCP port. probe.py is the other end."""

import shlex
import socket
import subprocess
import sys
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from subprocess import DEVNULL, PIPE

from horovodrun_checks import probe

TIMEOUT = 10.0  # seconds for a connection, in which Linux sends its first packet four times
AT_ONCE = 64  # logins


def closed_routes(hosts: Sequence[str], own: Collection[str], on_host: Callable[[str, str], str]) -> list[str]:
    """Return a phrase for each host that a firewall separates from this one. A host without a login is left out.

    Args:
        own: The addresses of this host.
        on_host: Returns the shell's line that runs a command on a host.
    """
    if not hosts:
        return []
    # The kernel completes connections that nobody accepts, as long as the backlog has room
    with socket.create_server(("", 0), backlog=len(hosts) * len(own)) as server:
        port = server.getsockname()[1]
        command = shlex.join([sys.executable, "-I", "-S", probe.__file__, str(TIMEOUT), str(port), *own])
        lines = [on_host(host, shlex.quote(command)) for host in hosts]
        with ThreadPoolExecutor(AT_ONCE) as pool:
            return list(filter(None, pool.map(_closed_route, hosts, lines)))


def _closed_route(host: str, shell_line: str) -> str:
    here = socket.gethostname()
    route = f"from {host} to {here}"
    # Horovod logs in next, and prints ssh's errors. Leaving the block closes the probe's input, which ends it
    with subprocess.Popen(shell_line, shell=True, stdin=PIPE, stdout=PIPE, stderr=DEVNULL) as ssh:
        assert ssh.stdout
        for line in ssh.stdout:  # a login script may print too
            words = line.decode(errors="replace").split()
            if words == [probe.FINISHED]:
                return route
            if words[:1] == [probe.CONNECTED]:
                if probe.connect(words[1], int(words[2]), TIMEOUT):
                    return ""
                route = f"from {here} to {host} ({words[1]})"
    return ""
