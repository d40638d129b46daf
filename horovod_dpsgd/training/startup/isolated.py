"""Run a check on the user's code in a forked process, so that the objects which are trained cannot notice it.

Like a worker of a DataLoader, that process has one thread, and cannot use a GPU.
"""

import fcntl
import os
import signal
import stat
import sys
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import NoReturn, TypeVar

import torch

from horovod_dpsgd.system.processes import end_with_parent

Result = TypeVar("Result")

TIMEOUT = 60.0  # seconds. The user's code may wait for one of its threads, which a fork does not have


class CheckFailed(Exception):
    """A check has no result. The message gives the reason in one line."""


def call(check: Callable[[], Result]) -> Result:
    """Return `check()`, and discard what it prints or changes in memory. Raises CheckFailed."""
    receiver, sender = Pipe(duplex=False)
    with receiver, sender:
        try:
            child = os.fork()
        except OSError as error:
            raise CheckFailed(f"no process could be started: {error.strerror}") from error
        if child == 0:
            _answer(check, sender)
        try:
            sender.close()
            _wait(receiver, child)
            result: Result | CheckFailed = receiver.recv()
        except EOFError:
            raise CheckFailed("its process has crashed") from None
        finally:
            with suppress(ProcessLookupError, ChildProcessError):  # it is gone already if SIGCHLD is ignored
                os.kill(child, signal.SIGKILL)
                os.waitpid(child, 0)
    if isinstance(result, CheckFailed):
        raise result
    return result


def bytes_written(process: int) -> int:
    """Return how much a process has written to disks, or 0 if the kernel does not count that."""
    try:
        lines = Path(f"/proc/{process}/io").read_text().splitlines()
    except OSError:
        return 0
    return sum(int(line.split()[1]) for line in lines if line.startswith("write_bytes:"))


def _wait(receiver: Connection, child: int) -> None:
    """Wait for the answer. A process that is still writing gets more time, or training would find half of its files."""
    written = 0
    while not receiver.poll(TIMEOUT):
        before = written
        written = bytes_written(child)
        if written == before:
            raise CheckFailed(f"it took more than {TIMEOUT:g} seconds")


def _answer(check: Callable[[], object], sender: Connection) -> NoReturn:
    try:
        end_with_parent()
        _detach_files(keep=sender.fileno())
        sys.dont_write_bytecode = True  # `bytes_written` should count only the files of the user's code
        torch.set_num_threads(1)  # OpenMP would wait for the threads of the parent
        torch.cuda.is_available = lambda: False  # CUDA fails after a fork, also for a loader's pin_memory
        sender.send(check())
    except Exception as error:  # the user's code may raise anything
        reason = str(error).strip().partition("\n")[0]
        sender.send(CheckFailed(f"{type(error).__name__}: {reason}"))
    finally:
        os._exit(0)  # the exit handlers, such as MPI's, belong to the parent


def _detach_files(keep: int) -> None:
    """Stop sharing open files with the parent: reading would move its position, and writing would reach its peers."""
    for name in os.listdir("/proc/self/fd"):
        number = int(name)
        path = f"/proc/self/fd/{number}"
        if number == keep or not os.path.lexists(path):  # the listing has used a descriptor too
            continue
        is_readable = fcntl.fcntl(number, fcntl.F_GETFL) & os.O_ACCMODE != os.O_WRONLY
        is_output = number in (1, 2)
        if stat.S_ISREG(os.fstat(number).st_mode) and is_readable and not is_output:
            replacement = os.open(path, os.O_RDONLY)
            os.lseek(replacement, os.lseek(number, 0, os.SEEK_CUR), os.SEEK_SET)
        else:
            replacement = os.open(os.devnull, os.O_RDWR)
        os.dup2(replacement, number)
        os.close(replacement)
