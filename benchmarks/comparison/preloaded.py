"""Start processes by forking one that has imported PyTorch, also if a launcher starts them on an emulated host.

The hosts share a few cores. If each new process imported PyTorch, a restart of four learners would take several times
as long as on four machines, and would slow down all other learners. So launchers start this file as a proxy:

    python preloaded.py SOCKET ARGUMENTS

The server forks a process with the proxy's arguments, environment and namespaces. If either ends, so does the other.
"""

import ctypes
import json
import os
import select
import signal
import socket
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import IO, NamedTuple, NoReturn


class Child(NamedTuple):
    proxy: socket.socket
    arguments: list[str]


class ForkServer:
    """Calls `main(*arguments)` in a new process for each proxy. The process that serves must have no other threads."""

    def __init__(self, path: Path, main: Callable[..., None], log: IO[str]) -> None:
        self.proxy = [__file__, str(path)]  # the script for a launcher, and its first argument
        self.children: dict[int, Child] = {}
        self._listener, self._main, self._log = socket.create_server(str(path), family=socket.AF_UNIX), main, log

    def serve(self, seconds: float) -> None:
        """Start and end processes as their proxies do. Waits at most `seconds` for something to happen."""
        ready = select.select([self._listener, *(child.proxy for child in self.children.values())], [], [], seconds)[0]
        for pid, child in list(self.children.items()):
            if child.proxy in ready or os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                self.kill(pid)
        if self._listener in ready:
            proxy = self._listener.accept()[0]
            with proxy.makefile() as lines:
                request = lines.readline()
            if request:  # else the proxy has been killed
                proxy_pid, arguments, environment = json.loads(request)
                self.children[os.fork() or self._become(proxy_pid, arguments, environment)] = Child(proxy, arguments)

    def kill(self, pid: int) -> None:
        """Kill a process unless it has ended, and pass its exit status to its proxy."""
        os.kill(pid, signal.SIGKILL)
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        with self.children.pop(pid).proxy as proxy:
            try:
                proxy.sendall(str(status).encode())
            except BrokenPipeError:
                print(f"the launcher has ended process {pid}", file=self._log, flush=True)

    def close(self) -> None:
        for pid in list(self.children):
            self.kill(pid)
        self._listener.close()

    def _become(self, proxy_pid: int, arguments: list[str], environment: dict[str, str]) -> NoReturn:
        try:
            for stream in (1, 2):
                os.dup2(self._log.fileno(), stream)
            for inherited in (self._listener, *(child.proxy for child in self.children.values())):
                inherited.close()
            for kind in ("net", "uts", "ipc", "mnt"):
                if os.readlink(path := f"/proc/{proxy_pid}/ns/{kind}") != os.readlink(f"/proc/self/ns/{kind}"):
                    with open(path) as namespace:  # os.setns needs Python 3.12
                        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                            raise OSError(ctypes.get_errno(), f"cannot enter {path}")
            os.environ.clear()
            os.environ.update(environment)
            self._main(*arguments)
            os._exit(0)
        except BaseException as error:  # whatever happens, the child must not return into the server's code
            traceback.print_exc()
            os._exit(error.code if isinstance(error, SystemExit) and isinstance(error.code, int) else 1)


if __name__ == "__main__":
    with socket.socket(socket.AF_UNIX) as server:
        server.connect(sys.argv[1])
        server.sendall(json.dumps([os.getpid(), sys.argv[2:], dict(os.environ)]).encode() + b"\n")
        code = int(server.recv(16) or 1)
    if code < 0:
        os.kill(os.getpid(), -code)
    sys.exit(code)
