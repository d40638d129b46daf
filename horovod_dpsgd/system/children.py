"""Run code in the processes that a script starts by a fork server, which is Python's default, or by `spawn`.

Neither calls this process's handlers of `fork`, and `multiprocessing` has no hook for them. But each new process gets a
pickled copy of its parent's configuration.
"""

import multiprocessing
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing import forkserver
from typing import Any

from horovod_dpsgd.system import spared_server


class _CalledWhenUnpickled:
    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function

    def __reduce__(self) -> tuple[Any, ...]:
        return self._function, ()


def prepare_fork_server() -> None:
    """Let a fork server that starts from now on preload `spared_server`."""
    preloaded = vars(vars(forkserver)["_forkserver"])["_preload_modules"]
    if spared_server.__name__ not in preloaded:
        forkserver.set_forkserver_preload([spared_server.__name__, *preloaded])


@contextmanager
def running_first(function: Callable[[], None]) -> Iterator[None]:
    """Processes that start inside the block call `function` first."""
    prepare_fork_server()  # again, as the script may have replaced the list
    configuration = vars(multiprocessing.current_process())["_config"]
    key = object.__repr__(function)
    configuration[key] = _CalledWhenUnpickled(function)
    try:
        yield
    finally:
        del configuration[key]
