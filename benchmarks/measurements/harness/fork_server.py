"""Start processes by forking one that has imported PyTorch, also if a launcher starts them on an emulated host.

    mpirun -np 4 python -S benchmarks/measurements/harness/proxy.py SOCKET ARGUMENTS

The launcher starts a small proxy for each process. The proxy asks the server at SOCKET to fork a child, which gets the
proxy's environment, working directory, open files, cores and namespaces. The proxy forwards signals to the child and
ends with its exit status. If the proxy ends first, the server kills the child.
"""

import ctypes
import marshal
import os
import select
import signal
import socket
import struct
import traceback
from contextlib import suppress
from typing import Any, NamedTuple

from benchmarks.measurements.harness.proxy import FORWARDED, end_as, inherited_files
from horovod_dpsgd.system.processes import end_with_parent

PIDFD_OPEN = 434  # Linux's number. The module os of conda's Python lacks this call
CPU_LOG = "FORK_SERVER_CPU_LOG"  # a proxy's variable: the file that gets a line with the CPU seconds of its child


class Child(NamedTuple):
    proxy: socket.socket
    pidfd: int  # readable once the child has ended
    arguments: list[str]
    cpu_log: str | None


class ForkServer:
    """Forks a child for each proxy that connects to a Unix socket. The process that serves must have no other threads.

    Args:
        kills_on_sigterm: Whether a proxy's SIGTERM kills its child, without time for a handler.
    """

    def __init__(self, listener: socket.socket, kills_on_sigterm: bool = False) -> None:
        self._listener = listener
        self._kills_on_sigterm = kills_on_sigterm
        self.children: dict[int, Child] = {}  # by process ID
        self._pmi_files: list[int] = []  # when one is closed, MPICH kills the rest of its job

    def serve(self, seconds: float | None = None) -> list[str] | None:
        """Handle what happens next, within `seconds`. Returns None in the server, and its arguments in a new child."""
        watched = [file for child in self.children.values() for file in (child.proxy.fileno(), child.pidfd)]
        ready = select.select([self._listener.fileno(), *watched], [], [], seconds)[0]
        for pid, child in list(self.children.items()):
            if child.pidfd in ready:
                self.kill(pid)
            elif child.proxy.fileno() in ready:
                self._forward(child.proxy.recv(8), pid)
        return self._fork() if self._listener.fileno() in ready else None

    def kill(self, pid: int) -> None:
        """Kill a child unless it has ended, and pass its exit status to its proxy."""
        os.kill(pid, signal.SIGKILL)
        child = self.children.pop(pid)
        _, wait_status, usage = os.wait4(pid, 0)
        status = os.waitstatus_to_exitcode(wait_status)
        if child.cpu_log:
            with suppress(FileNotFoundError), open(child.cpu_log, "a") as log:  # its reader may have ended
                log.write(f"{usage.ru_utime + usage.ru_stime:.3f}\n")
        os.close(child.pidfd)
        with child.proxy, suppress(ConnectionError):  # the proxy may have ended
            child.proxy.sendall(f"{status}\n".encode())

    def close(self) -> None:
        for pid in list(self.children):
            self.kill(pid)
        self._listener.close()

    def _forward(self, signals: bytes, pid: int) -> None:
        """signals: empty if the proxy has ended."""
        if not signals or (self._kills_on_sigterm and signal.SIGTERM in signals):
            self.kill(pid)
        else:
            for number in signals:
                os.kill(pid, number)

    def _fork(self) -> list[str] | None:
        proxy, _ = self._listener.accept()
        size, files, _, _ = socket.recv_fds(proxy, 4, 8)
        if not size:  # the proxy was killed before it could request anything
            proxy.close()
            return None
        request = marshal.loads(proxy.recv(struct.unpack("I", size)[0], socket.MSG_WAITALL))
        pid = os.fork()
        if pid == 0:
            try:
                self._take_over(proxy, request, files)
            except ProcessLookupError, FileNotFoundError:  # the proxy was killed
                os._exit(1)
            except BaseException:  # the child must not run the server's clean-up
                traceback.print_exc()
                os._exit(1)
            return request["arguments"]
        while self._pmi_files and not self.children:
            os.close(self._pmi_files.pop())
        for file in files[:3]:
            os.close(file)
        self._pmi_files += files[3:]
        pidfd = ctypes.CDLL(None).syscall(PIDFD_OPEN, pid, 0)
        self.children[pid] = Child(proxy, pidfd, request["arguments"], request["environment"].get(CPU_LOG))
        return None

    def _take_over(self, proxy: socket.socket, request: dict[str, Any], files: list[int]) -> None:
        """In a new child: close the server's files, and take the proxy's place."""
        proxy_pid, _, _ = struct.unpack("3i", proxy.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        for connection in (self._listener, proxy, *(child.proxy for child in self.children.values())):
            connection.close()
        for file in (*self._pmi_files, *(child.pidfd for child in self.children.values())):
            os.close(file)
        numbers = inherited_files(request["environment"])
        for number, file in zip(numbers, files, strict=True):
            os.dup2(file, number)
        for file in {*files} - {*numbers}:
            os.close(file)
        _move_to(proxy_pid)
        os.chdir(request["folder"])
        os.environ.clear()
        os.environ.update(request["environment"])


def _send_signal(process: int, number: int) -> None:
    with suppress(ProcessLookupError):  # it has just ended
        os.kill(process, number)


def _move_to(process: int) -> None:
    """Move this process to the cores and namespaces of another one."""
    os.sched_setaffinity(0, os.sched_getaffinity(process))
    others = {}
    for kind in ("user", "ipc", "uts", "net", "pid", "mnt"):
        there, here = (f"/proc/{which}/ns/{kind}" for which in (process, "self"))
        if os.readlink(there) != os.readlink(here):
            others[kind] = os.open(there, os.O_RDONLY)
    for kind, namespace in others.items():
        if ctypes.CDLL(None, use_errno=True).setns(namespace, 0):
            raise OSError(ctypes.get_errno(), f"cannot enter the namespace {kind} of process {process}")
        os.close(namespace)
    if "pid" in others and (child := os.fork()):  # setns moves only children to a PID namespace
        for each in FORWARDED:
            signal.signal(each, lambda number, _frame: _send_signal(child, number))
        end_as(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    end_with_parent()
