"""A server that has PyTorch loaded and forks learners, because short jobs spend most of their time on loading it.

    mpirun -np 4 python -S tests/support/proxy.py SOCKET SCRIPT ARGUMENTS

The launcher starts a small proxy for each learner. The proxy asks the server at SOCKET to fork the learner, which gets
the proxy's environment, working directory, open files, cores and namespaces. The proxy forwards signals to the learner
and ends with its exit status. If the proxy ends first, the server kills the learner.

This is for tests of what learners do. Tests of how learners start and die let the launcher start them directly. So do
tests that depend on differences between processes: for example, all forks of a server iterate over a set of strings in
the same order. If a test depends only on what importing this project does, it sets TESTS_REIMPORT.
"""

import atexit
import ctypes
import gc
import importlib.util
import inspect
import marshal
import multiprocessing.spawn  # noqa: F401 (it notes the real interpreter)
import os
import runpy
import select
import signal
import socket
import struct
import sys
from contextlib import suppress

from proxy import FORWARDED, end_as, inherited_files

from horovod_dpsgd.elastic.startup.sitecustomize import write_whole_lines
from horovod_dpsgd.system.processes import end_with_parent, uncaught_exception

PIDFD_OPEN, P_PIDFD = 434, 3  # Linux's numbers. The module os of conda's Python has neither


def _kill(process: int, number: int) -> None:
    with suppress(ProcessLookupError):  # it has just ended
        os.kill(process, number)


def _move_to(process: int) -> None:
    """Moves this process to the cores and namespaces of another one.

    Tests use namespaces to emulate hosts, and to give a job its own /dev/shm.
    """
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
    if "pid" in others and (learner := os.fork()):  # setns moves only children to a PID namespace
        for each in FORWARDED:
            signal.signal(each, lambda number, _frame: _kill(learner, number))
        end_as(os.waitstatus_to_exitcode(os.waitpid(learner, 0)[1]))
    end_with_parent()


def serve() -> list[str]:
    """Runs the server: forks a learner for each request to the socket at standard input.

    Returns only in the learners, with the arguments of `python` that each has to run.
    """
    end_with_parent()
    atexit.register(_exit_fast)  # registered first, so that it is called last
    gc.disable()  # imports leave little garbage
    import numpy as np

    _load_library()
    if importlib.util.find_spec("torchvision"):  # `make test-torch` has the library alone
        _load_training()
    _index_modules()
    # Otherwise a learner's first garbage collection would write to all loaded objects, and so copy their memory
    gc.freeze()
    gc.enable()
    listener = socket.socket(fileno=0)
    proxies: dict[socket.socket, int] = {}  # connections to proxies, with the process IDs of their learners
    learners: dict[int, socket.socket] = {}  # pidfds of learners, with the connections to their proxies
    kept: list[int] = []  # MPICH's descriptors: when one is closed, MPICH kills the rest of the job
    while True:
        for ready in select.select([listener, *proxies, *learners], [], [])[0]:
            if ready is listener:
                client, _ = listener.accept()
                size, files, _, _ = socket.recv_fds(client, 4, 8)
                if not size:  # the proxy was killed before it could request anything
                    client.close()
                    continue
                request = marshal.loads(client.recv(struct.unpack("I", size)[0], socket.MSG_WAITALL))
                process = struct.unpack("3i", client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]
                learner = os.fork()
                if learner == 0:
                    listener.detach()
                    for each in (client, *proxies):
                        each.close()
                    for each in (*learners, *kept):
                        os.close(each)
                    numbers = inherited_files(request["environment"])
                    for number, file in zip(numbers, files, strict=True):
                        os.dup2(file, number)
                    for each in {*files} - {*numbers}:
                        os.close(each)
                    try:
                        _move_to(process)
                    except (ProcessLookupError, FileNotFoundError):  # the proxy was killed
                        os._exit(1)
                    sys.executable = request["program"]  # for subprocesses; multiprocessing keeps the old value
                    os.chdir(request["folder"])
                    os.environ.clear()
                    os.environ.update(request["environment"])
                    np.random.seed()
                    return request["words"]
                while kept and not learners:
                    os.close(kept.pop())
                for file in files[:3]:
                    os.close(file)
                kept += files[3:]
                proxies[client] = learner
                learners[ctypes.CDLL(None).syscall(PIDFD_OPEN, learner, 0)] = client
            elif ready in proxies:  # signals for the learner, or the end of its proxy
                for number in ready.recv(8) or [signal.SIGKILL]:
                    _kill(proxies[ready], number)
                    if number == signal.SIGKILL:
                        del proxies[ready]
            elif ready in learners:
                ended = os.waitid(P_PIDFD, ready, os.WEXITED)
                os.close(ready)
                client = learners.pop(ready)
                if proxies.pop(client, None):
                    status = ended.si_status if ended.si_code == os.CLD_EXITED else -ended.si_status
                    with suppress(OSError):  # the proxy may have ended
                        client.sendall(f"{status}\n".encode())
                client.close()


def _load_library() -> None:
    import numpy.ma  # noqa: F401 (otherwise NumPy loads it in each learner)
    import pytest  # noqa: F401
    import torch._dynamo  # otherwise the first optimizer of each learner loads it
    import torch.distributed.launcher  # noqa: F401

    import horovod_dpsgd.script.optimizer  # noqa: F401


def _index_modules() -> None:
    """Fills the index in which `inspect` looks up the module of a file.

    torchrun calls `inspect.stack()` many times. For each frame of a file that is not in the index, that goes through
    all loaded modules, which adds up to more than a second.
    """
    inspect.getmodule(inspect.currentframe())
    inspect.modulesbyfile["<frozen runpy>"] = "runpy"


def _load_training() -> None:
    import pydantic  # noqa: F401
    import torch.utils.tensorboard  # noqa: F401
    import torchvision  # noqa: F401
    from transformers import GPT2LMHeadModel, LlamaForCausalLM  # noqa: F401

    import benchmarks.asr.tasks
    import benchmarks.nlp.tasks  # noqa: F401
    import horovod_dpsgd.training.loop  # noqa: F401
    from benchmarks.cv.mnist_task import MnistTask
    from horovod_dpsgd.training import Recipe

    # Caches the synthetic digits
    MnistTask(Recipe(task="mnist", model="mlp", lr=1, batch_size=1, max_steps=1, synthetic=True))


def _forget_project() -> None:
    """Makes this process import the project again, from its own PYTHONPATH and with its own environment."""

    def is_own(module: str) -> bool:
        return module.partition(".")[0] in ("horovod_dpsgd", "benchmarks")

    for name in list(filter(is_own, sys.modules)):
        del sys.modules[name]
    sys.meta_path[:] = [finder for finder in sys.meta_path if not is_own(finder.__module__)]
    sys.path[1:1] = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))


def _exit_fast() -> None:
    """Ends a learner without the clean-up of all loaded modules, which takes half a second."""
    if uncaught_exception():  # the library runs the exit handlers, and then ends the job
        return
    if "mpi4py.MPI" in sys.modules:
        from mpi4py import MPI

        if MPI.Is_initialized() and not MPI.Is_finalized():
            MPI.Finalize()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)


def run(words: list[str]) -> dict[str, object]:
    """Runs `python words` in this process. Returns the program's globals, which must live until the process ends."""
    if words[0] == "-c":
        sys.argv, sys.path[0] = ["-c", *words[2:]], ""
        names = {"__name__": "__main__"}
        exec(words[1], names)
        return names
    if words[0] == "-m":
        sys.argv = words[1:]
        sys.path[0] = os.getcwd()
        return runpy.run_module(words[1], run_name="__main__", alter_sys=True)
    sys.argv = words
    sys.path[0] = os.path.dirname(os.path.abspath(words[0]))
    return runpy.run_path(words[0], run_name="__main__")


if __name__ == "__main__":
    words = serve()
    for output in (sys.stdout, sys.stderr):  # the learners of a job share them, and tests read them line by line
        write_whole_lines(output)
    if "TESTS_REIMPORT" in os.environ:
        _forget_project()
    status = 1  # after an exception
    try:
        names = run(words)
        status = 0
    except SystemExit as end:
        status = end.code if isinstance(end.code, int) else int(end.code is not None)
        raise
