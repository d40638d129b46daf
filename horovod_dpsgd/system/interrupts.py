"""Hold back Ctrl-C and SIGTERM during work that must not be left half done."""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

_held: list[Callable[[], object]] = []


@contextmanager
def deferred() -> Iterator[None]:
    """Run Python's handlers of these signals after the block, or when it calls `deliver`. Do not nest it."""
    numbers = (signal.SIGINT, signal.SIGTERM) if threading.current_thread() is threading.main_thread() else ()
    handlers = {int(number): handler for number in numbers if callable(handler := signal.getsignal(number))}
    try:
        for number in handlers:
            signal.signal(number, lambda number, frame: _held.append(partial(handlers[number], number, frame)))
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
        deliver()


def deliver() -> None:
    """Run the handlers of the signals that were held back. Call it while waiting for another process."""
    while _held:
        _held.pop(0)()
