"""The process that a launcher starts in place of the child that a `ForkServer` forks.

The tests start thousands of proxies, so this file imports little. The modules `json`, `signal`, `socket` and this
project's package would make a start three times as expensive.
"""

import _signal as signal  # type: ignore[import-not-found]
import _socket as socket
import ctypes
import marshal
import os
import struct
import sys

FORWARDED = (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2)
PR_SET_PDEATHSIG = 1  # <linux/prctl.h>


def main(path: str, arguments: list[str]) -> None:
    """Request a child from the server at `path`, forward signals to it, and end as it ends."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    request = marshal.dumps({"arguments": arguments, "folder": os.getcwd(), "environment": {**os.environ}})
    server = socket.socket(socket.AF_UNIX)

    def forward(number: int, _frame: object) -> None:
        try:
            server.sendall(bytes([number]))
        except ConnectionError:  # the child has ended, and its exit status waits in the socket
            return

    signal.pthread_sigmask(signal.SIG_BLOCK, FORWARDED)  # a signal's number must not get into the request
    for each in FORWARDED:
        signal.signal(each, forward)
    server.connect(path)
    files = b"".join(struct.pack("i", number) for number in inherited_files({**os.environ}))
    server.sendmsg([struct.pack("I", len(request)), request], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, files)])
    signal.pthread_sigmask(signal.SIG_UNBLOCK, FORWARDED)
    end_as(int(server.recv(8)))


def inherited_files(environment: dict[str, str]) -> list[int]:
    """Return the file descriptors that a child takes over from its proxy. MPICH's launcher uses PMI_FD."""
    return [0, 1, 2, *(int(environment[name]) for name in ("PMI_FD",) if name in environment)]


def end_as(status: int) -> None:
    """End this process with an exit status or, if `status` is negative, by the signal -status."""
    if status < 0:
        if -status != signal.SIGKILL:  # which has no handler
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    os._exit(status)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
