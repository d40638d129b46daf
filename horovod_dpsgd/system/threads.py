"""Run work on background threads that never end, and are used again for later work.

Open MPI gives each thread that touches a UCX window a worker of its own. It destroys that worker after Python has
reported the thread's end, and without regard for the other threads, which corrupts the heap.
"""

import os
import threading
from collections.abc import Callable
from queue import SimpleQueue

Work = tuple[Callable[[], None], threading.Event]

_idle: list[SimpleQueue[Work]] = []  # the queue of each thread that has nothing to do
os.register_at_fork(after_in_child=_idle.clear)  # a child has none of these threads


def run_in_background(work: Callable[[], None], name: str) -> threading.Event:
    """Call `work` on an idle thread, or on a new one. It must not raise an exception.

    Args:
        work: The function to call.
        name: The name of the thread, if a new one is started.

    Returns:
        An event that is set when `work` has returned.
    """
    try:
        queue = _idle.pop()
    except IndexError:
        queue = SimpleQueue()
        threading.Thread(target=_serve, args=(queue,), name=name, daemon=True).start()
    has_ended = threading.Event()
    queue.put((work, has_ended))
    return has_ended


def _serve(queue: SimpleQueue[Work]) -> None:
    while True:
        work, has_ended = queue.get()
        work()
        del work  # an idle thread must not keep the work's buffers alive
        _idle.append(queue)
        has_ended.set()
