"""Run the network's threads: one event loop for all connections, and workers for large transfers and for coding."""

import asyncio
import functools
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Any

WORKERS = 4

_tasks: set[asyncio.Task[None]] = set()  # the loop holds only weak references
_to_notify: set[threading.Condition] = set()
_transfers: SimpleQueue[tuple[Future[int], Callable[[], int]]] = SimpleQueue()
_idle_workers = threading.Semaphore(0)


@functools.cache
def loop() -> asyncio.AbstractEventLoop:
    """Start the threads. They are daemons, because an executor's would stop before a learner's last messages."""
    events = asyncio.SelectorEventLoop()
    for work in (events.run_forever, *[_work] * WORKERS):
        threading.Thread(target=work, name="horovod_dpsgd-network", daemon=True).start()
    return events


def start(coroutine: Coroutine[Any, Any, None], fail: Callable[[BaseException], None]) -> asyncio.Task[None]:
    """Run a coroutine concurrently, and pass an exception of it to `fail`. Call this on the loop's thread."""

    def finish(task: asyncio.Task[None]) -> None:
        _tasks.remove(task)
        if not task.cancelled() and (error := task.exception()):
            fail(error)

    task = asyncio.create_task(coroutine)
    _tasks.add(task)
    task.add_done_callback(finish)
    return task


def notify_soon(condition: threading.Condition) -> None:
    """Notify at most once per iteration of the loop, because each thread that wakes takes the GIL from it."""
    if condition not in _to_notify:
        _to_notify.add(condition)
        loop().call_soon(_notify, condition)


def _notify(condition: threading.Condition) -> None:
    _to_notify.remove(condition)
    with condition:
        condition.notify_all()


def in_idle_worker(transfer: Callable[[], int]) -> asyncio.Future[int] | None:
    """Start a blocking call. Returns None if all workers are busy: a connection in a queue would look silent."""
    if not _idle_workers.acquire(blocking=False):
        return None
    future: Future[int] = Future()
    _transfers.put((future, transfer))
    return asyncio.wrap_future(future)


@functools.cache
def ordered_jobs() -> SimpleQueue[Callable[[], None]]:
    """Return the queue of a thread that calls one function after the other. They must not raise."""
    jobs: SimpleQueue[Callable[[], None]] = SimpleQueue()

    def work() -> None:
        while True:
            jobs.get()()

    threading.Thread(target=work, name="horovod_dpsgd-coding", daemon=True).start()
    return jobs


def _work() -> None:
    while True:
        _idle_workers.release()
        future, transfer = _transfers.get()
        try:
            future.set_result(transfer())
        except Exception as error:
            future.set_exception(error)
        del future, transfer  # they refer to a message's memory
