"""Run a check on the user's network in a forked process, so that the objects which are trained cannot notice it.

Like a worker of a DataLoader, that process has one thread, and cannot use a GPU.
"""

import fcntl
import os
import signal
import stat
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe
from typing import Any, NoReturn

import torch
from torch.overrides import TorchFunctionMode

from horovod_dpsgd.system.processes import end_with_parent

TIMEOUT = 60.0  # seconds. The user's code may wait for one of its threads, which a fork does not have


class CheckFailed(Exception):
    """A check has no result. The message gives the reason in one line."""


def call[Result](check: Callable[[], Result]) -> Result:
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
            if not receiver.poll(TIMEOUT):
                raise CheckFailed(f"it took more than {TIMEOUT:g} seconds")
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


class _OnCpu(TorchFunctionMode):
    """Keeps tensors on the CPU where the user's code names a GPU, as with a global `device = "cuda"`."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function is torch.Tensor.cuda:
            return args[0]
        named = {key: _cpu_for_gpu(value) for key, value in (kwargs or {}).items()}
        return function(*map(_cpu_for_gpu, args), **named)


def _cpu_for_gpu(argument: Any) -> Any:
    is_gpu = isinstance(argument, str | torch.device) and str(argument).partition(":")[0] == "cuda"
    return "cpu" if is_gpu else argument


def _answer(check: Callable[[], object], sender: Connection) -> NoReturn:
    try:
        end_with_parent()
        _detach_files(keep=sender.fileno())
        torch.set_num_threads(1)  # OpenMP would wait for the threads of the parent
        os.environ["TOKENIZERS_PARALLELISM"] = "false"  # and so would a tokenizer
        torch.cuda.is_available = lambda: False  # CUDA fails after a fork
        with _OnCpu():
            result = check()
        sender.send(result)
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
