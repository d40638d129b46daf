"""Show progress: a bar in a terminal, and whole lines elsewhere.

mpirun, horovodrun and Slurm forward a program's output line by line. A bar writes carriage returns, so it would not
appear there until the end.

Progress is shown every few seconds, even if there is none: a single step of the work may take minutes.

Commands print through this module, which escapes control characters in the user's text. The streams themselves stay
as they are, because the bars of tqdm and of other libraries need such characters.
"""

from __future__ import annotations

import functools
import io
import logging
import math
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, TextIO

from horovod_dpsgd.errors import escaped

if TYPE_CHECKING:
    from tqdm import tqdm

ELAPSED = "{desc}: {elapsed} so far"
NOTHING_DONE = "{desc}: {n_fmt} of {total_fmt} {unit}s, {elapsed} so far"
LINE = "{desc}: {n_fmt} of {total_fmt} {unit}s, {remaining} left, {rate_fmt}{postfix}"
LINE_WITHOUT_TOTAL = "{desc}: {n_fmt} {unit}s, {rate_fmt}{postfix}"
SECONDS_BETWEEN_LINES = 10.0
SHORT = 1.0  # seconds: work that takes less shows no progress

_bars: list[tuple[tqdm, _WholeLines | None]] = []  # not closed yet, the innermost last


def bar(description: str, total: int | None = None, unit: str = "step", done: int = 0, leave: bool = True) -> tqdm:
    """Return a progress bar on stderr, to be updated and closed, with `done` of `total` already done.

    Args:
        unit: What is counted; "" for work without a count, whose elapsed time is shown if it takes long.
        leave: A full bar stays in the terminal.
    """
    make = _bar_class()
    options = {"desc": escaped(description), "total": total, "unit": unit, "initial": done}
    lines = None if sys.stderr.isatty() else _WholeLines(sys.stderr)
    if lines is not None:  # only the thread writes. Closing adds a last line if the thread has written one
        shown = make(**options, mininterval=math.inf, delay=math.inf, leave=True, file=lines)
    elif unit:
        shown = make(**options, mininterval=1.0, leave=leave, dynamic_ncols=True)
    else:
        shown = make(**options, bar_format=ELAPSED, delay=SECONDS_BETWEEN_LINES, leave=False, dynamic_ncols=True)
    _bars[:] = [*(pair for pair in _bars if not pair[0].disable), (shown, lines)]
    _start_showing()
    return shown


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
    if _bars:
        _bars[-1][0].write(line, file=sys.stderr)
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


@functools.cache
def _start_showing() -> None:
    """Start the thread that refreshes all bars."""

    def refresh() -> None:
        while True:
            time.sleep(min(SHORT, SECONDS_BETWEEN_LINES))
            innermost = True
            for shown, lines in reversed(_bars):
                with shown.get_lock():
                    if shown.disable:  # it is closed
                        continue
                    if lines is None:
                        if time.time() - shown.start_t >= shown.delay:
                            shown.display()
                            shown.delay = 0  # so that it is cleared at the end
                    elif innermost and lines.are_due():
                        shown.bar_format = _line(shown)
                        shown.display(pos=0)
                        if shown.unit:
                            shown.delay = 0  # so that it also has a last line
                    innermost = False

    threading.Thread(target=refresh, name="shows progress", daemon=True).start()


def _line(shown: tqdm) -> str:
    """Return what a line says of this bar, as tqdm's `bar_format`."""
    if shown.n > shown.initial:
        return LINE if shown.total is not None else LINE_WITHOUT_TOTAL
    return NOTHING_DONE if shown.total is not None else ELAPSED


class _WholeLines(io.TextIOBase):
    """Writes each refresh of a bar as a new line.

    Attributes:
        written: When any bar wrote the last one.
    """

    written = time.monotonic()

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._begun = time.monotonic()

    def write(self, text: str) -> int:
        line = text.strip()
        if line:
            self._stream.write(f"{line}\n")
            self._stream.flush()
            _WholeLines.written = time.monotonic()
        return len(text)

    def are_due(self) -> bool:
        """Return whether a line is due. Time before this bar counts, so that many short tasks also show progress."""
        now = time.monotonic()
        return now - self.written >= SECONDS_BETWEEN_LINES and now - self._begun >= min(SHORT, SECONDS_BETWEEN_LINES)
