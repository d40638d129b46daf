"""Show progress: a bar in a terminal, and whole lines elsewhere.

mpirun, horovodrun and Slurm forward a program's output line by line. A bar writes carriage returns, so it would not
appear there until the end.

Commands print through this module, which escapes control characters in the user's text. The streams themselves stay
as they are, because the bars of tqdm and of other libraries need such characters.
"""

from __future__ import annotations

import functools
import io
import logging
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, TextIO

from horovod_dpsgd.errors import escaped

if TYPE_CHECKING:
    from tqdm import tqdm

UNCOUNTED = "{desc}: {elapsed} so far"
LINE = "{desc}: {n_fmt} of {total_fmt} {unit}s, {remaining} left, {rate_fmt}{postfix}"
LINE_WITHOUT_TOTAL = "{desc}: {n_fmt} {unit}s, {rate_fmt}{postfix}"
SECONDS_BETWEEN_LINES = 10.0


def bar(description: str, total: int | None = None, unit: str = "step", done: int = 0, leave: bool = True) -> tqdm:
    """Return a progress bar on stderr, to be updated and closed, with `done` of `total` already done.

    Args:
        unit: What is counted; "" for work without a count, which gets one line if it takes long.
        leave: A full bar stays in the terminal.
    """
    make = _bar_class()
    options = {"desc": escaped(description), "total": total, "unit": unit, "initial": done}
    if unit and sys.stderr.isatty():
        return make(**options, mininterval=1.0, leave=leave, dynamic_ncols=True)
    counted = LINE if total is not None else LINE_WITHOUT_TOTAL
    return make(
        **options,
        file=_WholeLines(sys.stderr),
        bar_format=counted if unit else UNCOUNTED,
        position=0,  # or the lines of an inner bar would move the cursor
        delay=SECONDS_BETWEEN_LINES,
        mininterval=SECONDS_BETWEEN_LINES,
        miniters=1 if unit else 2,  # with more than 1, tqdm's monitor shows a bar once although nothing moves
    )


@contextmanager
def aside(steps: tqdm, description: str, total: int | None = None, unit: str = "") -> Iterator[tqdm]:
    """Show other work in a bar of its own. Its time does not count as time of `steps`."""
    begin = time.time()
    with bar(description, total, unit, leave=False) as other:
        yield other
    if not steps.disable:  # under TQDM_DISABLE=1 a bar has no clock
        took = time.time() - begin
        steps.start_t += took
        steps.last_print_t += took


def say(line: str) -> None:
    """Print a line to stderr at once, above any bars."""
    line = escaped(line)
    if _bar_class.cache_info().currsize:  # programs that show no bars do without tqdm
        _bar_class().write(line, file=sys.stderr)
    else:
        print(line, file=sys.stderr)
    sys.stderr.flush()


def show(text: str, end: str = "\n") -> None:
    """Print a command's result to stdout at once. What the encoding lacks is escaped too, as stderr does by itself."""
    encoding = getattr(sys.stdout, "encoding", None) or "utf-8"  # a caller may have redirected it, even to None
    printable = escaped(text).encode(encoding, "backslashreplace").decode(encoding)
    print(printable, end=end, flush=True)


class EscapingFormatter(logging.Formatter):
    """Formats log records as `say` prints lines."""

    def format(self, record: logging.LogRecord) -> str:
        return escaped(super().format(record))


@functools.cache
def _bar_class() -> type[tqdm]:
    """Return tqdm with a lock for threads. Its own is a named semaphore, which a job that ends abruptly would leak."""
    from tqdm import tqdm

    tqdm.set_lock(threading.RLock())
    return tqdm


class _WholeLines(io.TextIOBase):
    """Writes each refresh of a bar as a new line, above any bars in a terminal."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        line = text.strip()
        if line:
            _bar_class().write(line, file=self._stream)
            self._stream.flush()
        return len(text)
