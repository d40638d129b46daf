"""Wait without spinning, and warn about learners that are waited for too long.

MPI libraries spin while they wait. With more learners than cores, a spinning learner may take the core of the very
learner it waits for. So every wait of this library polls here, with backoff.
"""

import logging
import os
import time
from collections.abc import Callable

log = logging.getLogger(__name__)

YIELDS = 20  # polls that only yield the core, before the first sleep
FIRST_SLEEP = 20e-6  # seconds
MAX_SLEEP = 1e-3
FIRST_WARNING = 10.0  # seconds; the time doubles for each further warning
UNEQUAL = "With unequal numbers of batches call optimizer.join() after each epoch"


class StallError(RuntimeError):
    """Another learner did not do its part within the stall timeout."""


class CallError(RuntimeError):
    """Learners are in different collective calls."""


class PeerLost(RuntimeError):
    """A learner that is waited for has ended. `Learners.wait_for` adds the reason, if the learner has left one."""


class Backoff:
    """Call `pause()` after every unsuccessful poll. It first yields the core, then sleeps, from 20 us up to 1 ms."""

    def __init__(self) -> None:
        self.polls = 0
        self.sleep = FIRST_SLEEP

    def pause(self) -> None:
        self.polls += 1
        if self.polls <= YIELDS:
            os.sched_yield()
        else:
            time.sleep(self.sleep)
            self.sleep = min(2 * self.sleep, MAX_SLEEP)


def wait_until(
    done: Callable[[], bool],
    describe: Callable[[], str],
    stall_timeout: float,
    *,
    warn: Callable[[str], object] = log.warning,
    busy_at: Callable[[], float] = lambda: 0.0,
) -> None:
    """Poll `done` until it is true. It is not called again after that.

    `describe()` returns one line that names what is waited for. It is passed to `warn` after 10 s, 20 s, 40 s, ..., and
    is the message of the `StallError` raised after `stall_timeout` seconds (0: wait forever). To wait for other
    learners, use `Learners.wait_for`: its messages also say which call each learner is in.

    Args:
        busy_at: Returns the `time.perf_counter()` from which the timeout counts, if that is later than the start.
    """
    if done():  # the usual case, in every step
        return
    start = time.perf_counter()
    next_warning = FIRST_WARNING
    backoff = Backoff()
    while not done():
        backoff.pause()
        waited = time.perf_counter() - start
        if 0 < stall_timeout <= min(waited, time.perf_counter() - busy_at()):
            if done():  # check again: this process itself may have been suspended
                return
            raise StallError(f"{describe()}; gave up after {waited:.0f} s")
        if waited >= next_warning:
            warn(f"{describe()}; waiting for {waited:.0f} s")
            next_warning *= 2
