"""A server that has PyTorch loaded and forks learners, because short jobs spend most of their time on loading it.

It is a `ForkServer`, whose proxies take the arguments of `python`.

This is for tests of what learners do. Tests of how learners start and die let the launcher start them directly. So do
tests that depend on differences between processes: for example, all forks of a server iterate over a set of strings in
the same order. If a test depends only on what importing this project does, it sets TESTS_REIMPORT.
"""

import atexit
import ctypes
import gc
import importlib.util
import inspect
import itertools
import multiprocessing.spawn  # it notes the real interpreter
import os
import runpy
import socket
import sys
import weakref
from pathlib import Path

from benchmarks.measurements.harness.fork_server import ForkServer
from horovod_dpsgd.elastic.startup.sitecustomize import write_whole_lines
from horovod_dpsgd.system.processes import end_with_parent, uncaught_exception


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
    _skip_finalizers_at_exit()
    # Otherwise a learner's first garbage collection would write to all loaded objects, and so copy their memory
    gc.freeze()
    gc.enable()
    listener = socket.socket(fileno=0)
    server, folder = ForkServer(listener), os.path.dirname(listener.getsockname())
    while (words := server.serve()) is None:
        pass
    sys.executable = os.path.join(folder, "python")  # for subprocesses; multiprocessing keeps the old value
    multiprocessing.process.ORIGINAL_DIR = os.getcwd()  # where its workers look for the script
    np.random.seed()
    return words


def _load_library() -> None:
    import numpy.ma  # noqa: F401 (otherwise NumPy loads it in each learner)
    import pytest  # noqa: F401
    import torch._dynamo  # otherwise the first optimizer of each learner loads it
    import torch.distributed.launcher  # noqa: F401

    import horovod_dpsgd.script.optimizer  # noqa: F401

    for library in Path(sys.prefix).glob("lib/libmpi.so.40"):  # loading Open MPI does not start it
        ctypes.CDLL(str(library))


def _index_modules() -> None:
    """Fills the index in which `inspect` looks up the module of a file.

    torchrun calls `inspect.stack()` many times. For each frame of a file that is not in the index, that goes through
    all loaded modules, which adds up to more than a second.
    """
    inspect.getmodule(inspect.currentframe())
    inspect.modulesbyfile["<frozen runpy>"] = "runpy"


def _skip_finalizers_at_exit() -> None:
    """Otherwise each learner would end by unregistering thousands of PyTorch's operators, one by one."""
    for finalizer in list(weakref.finalize._registry):
        finalizer.atexit = False


def _load_training() -> None:
    import cryptography.x509  # noqa: F401
    import lightning  # noqa: F401
    import peft  # noqa: F401
    import pydantic  # noqa: F401
    import timm  # noqa: F401
    import torch.distributed.checkpoint.state_dict
    import torch.utils.serialization  # otherwise the first save loads it
    import torch.utils.tensorboard  # noqa: F401
    import torchaudio  # noqa: F401
    import torchvision  # noqa: F401
    from transformers import GPT2LMHeadModel, LlamaForCausalLM, Trainer, WhisperModel, WhisperProcessor  # noqa: F401
    from transformers.conversion_mapping import get_checkpoint_conversion_mapping

    import benchmarks.asr.tasks
    import benchmarks.cv.tasks
    import benchmarks.nlp.tasks  # noqa: F401
    import horovod_dpsgd.training.startup.cli  # noqa: F401
    from benchmarks.cv import mnist_task
    from horovod_dpsgd.terminal import installed
    from horovod_dpsgd.training import Recipe
    from horovod_dpsgd.training.startup import consistency, versions

    get_checkpoint_conversion_mapping("llama")  # the first call compiles the patterns of all models
    consistency.library_digest()  # which is cached
    for package in versions.PACKAGES:
        installed.version(package)  # and so is this
    mnist_task.EVALUATION_BATCH = 1000  # or each rank would page in 40 MB for it
    # Caches the synthetic digits
    mnist_task.MnistTask(Recipe(task="mnist", model="mlp", lr=1, batch_size=1, max_steps=1, synthetic=True))
    consistency.own_modules = _scanning_new_modules(consistency.own_modules)


def _scanning_new_modules(scan):
    """Scans the loaded modules now. In a fork, counting references to them would copy thousands of pages."""
    known = scan()
    last = next(reversed(sys.modules))

    def own_modules():
        new = itertools.takewhile(last.__ne__, reversed(sys.modules))
        return known | scan({name: sys.modules[name] for name in ["__main__", *new]})

    return own_modules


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
    mpi = sys.modules.get("horovod_dpsgd.job.groups.mpi")  # a released version may have been loaded instead
    if getattr(mpi, "is_teardown_skipped", bool)():
        ctypes.CDLL(None).exit(status)  # an exit handler of the C library reports to the launcher
    os._exit(status)


def run(words: list[str]) -> dict[str, object]:
    """Runs `python words` in this process. Returns the program's globals, which must live until the process ends."""
    if words[0] == "-X":  # by which `horovod-dpsgd` tells a program its name
        name, _, value = words[1].partition("=")
        sys._xoptions[name] = value
        return run(words[2:])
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
