"""Prepare a rank of an elastic job before its script starts: its output, and the store of its process group.

A learner's ranks rendezvous in the command's store, whatever address the script gives `init_process_group()`.
At another address PyTorch would wait for a store that does not exist, or open one on all interfaces. That may happen
before the script imports this package, so Python runs this file at startup, also in the script's subprocesses.
It must not load PyTorch: the script may first set variables such as OMP_NUM_THREADS.
"""

import itertools
import os
import sys
from importlib.machinery import PathFinder
from types import SimpleNamespace
from typing import Any

RENDEZVOUS = "torch.distributed.rendezvous"


def redirect_stores(rendezvous: Any) -> None:
    create = rendezvous._create_c10d_store
    numbers = itertools.count()

    def create_store(host: str, port: int, rank: int, size: int, timeout: Any, *args: Any, **kwargs: Any) -> Any:
        from torch import distributed

        if size == 1:
            return distributed.HashStore()
        is_default_group = distributed.distributed_c10d._world.default_pg is None
        if port != STORE_PORT and not (is_default_group and size == RANKS):  # as for a group with an inference server
            return create(host, port, rank, size, timeout, *args, **kwargs)
        store = distributed.TCPStore("127.0.0.1", STORE_PORT, size, timeout=timeout)
        # A store of the script's own would be empty each time
        return store if port == STORE_PORT else distributed.PrefixStore(f"script-{next(numbers)}", store)

    rendezvous._create_c10d_store = create_store
    rendezvous._torchelastic_use_agent_store = lambda: False  # `create` is only called for other stores


def find_spec(name: str, path: Any = None, target: Any = None) -> Any:
    """Call `redirect_stores` when PyTorch is imported."""
    spec: Any = PathFinder.find_spec(name, path) if name == RENDEZVOUS else None
    if spec:
        execute = spec.loader.exec_module

        def exec_module(module: Any) -> None:
            execute(module)
            redirect_stores(module)

        spec.loader.exec_module = exec_module
    return spec


def write_whole_lines(stream: Any) -> None:
    """Keep the lines of different ranks apart. An unbuffered `print()` writes each value and the newline separately."""
    stream.reconfigure(line_buffering=True, write_through=False)


def drop_unwritable_output(stream: Any) -> None:
    """Keep `print()` from ending the training when the terminal is closed or the disk of the log is full."""
    write = stream.buffer.write

    def write_or_drop(data: Any) -> Any:
        try:
            return write(data)
        except OSError:
            return len(data)

    stream.buffer.write = write_or_drop


if __name__ == "sitecustomize":
    for output in filter(None, (sys.stdout, sys.stderr)):
        write_whole_lines(output)
        if os.environ.get("DPSGD_LAUNCHER_PID") == str(os.getppid()):  # the output of a subprocess may be its result
            drop_unwritable_output(output)
    STORE_PORT, RANKS = (int(os.environ.get(name, 0)) for name in ("DPSGD_STORE_PORT", "DPSGD_RANKS_PER_LEARNER"))
    # The workers of a torchrun that the script starts have another ID, and another store
    if os.environ.get("TORCHELASTIC_RUN_ID") == os.path.basename(os.environ.get("DPSGD_RECORD", "")):
        sys.meta_path.insert(0, SimpleNamespace(find_spec=find_spec))
        if RENDEZVOUS in sys.modules:  # a .pth file has loaded PyTorch
            redirect_stores(sys.modules[RENDEZVOUS])
    sys.path.remove(os.path.dirname(__file__))
    if PathFinder.find_spec(__name__):  # the user's or the system's, which this file has hidden
        del sys.modules[__name__]
        __import__(__name__)
