"""Tell other learners in which call of this library a learner waits, so that stall messages can say it.

Learners that wait for some seconds send small messages, also between nodes. Shorter waits cost nothing.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import groupby
from typing import NamedTuple

from horovod_dpsgd.job.groups import Mailbox
from horovod_dpsgd.job.waiting import UNEQUAL, log, wait_until

TELL_AFTER = 5.0  # seconds of waiting: half the time until the first warning
LISTEN_EVERY = 5.0  # seconds between polls for messages while not waiting; each learner sends at most two in that time
BUSY_NOTICE_EVERY = 60.0  # seconds, at most, between two messages of a learner that is busy


class Wait(NamedTuple):
    """The call in which a learner waits, and how many collective calls and steps it has begun."""

    call: str
    collectives: int
    steps: int


class Whereabouts:
    """The calls in which learners wait, as far as this one knows.

    mailbox: of this learner, used only for this. hosts: of all learners, by rank.
    collectives, steps: the collective calls, and the steps of a script's optimizers, that this learner has begun.
    of_job: the whereabouts of all processes, where these learners are only some of them.
    """

    def __init__(self, mailbox: Mailbox, rank: int, hosts: Sequence[str]) -> None:
        self.rank = rank
        self.collectives = self.steps = 0
        self.of_job = self
        self._mailbox = mailbox
        self._sending = threading.Lock()
        self._busy_at, self._busy_notice = 0.0, ""  # the last message of a busy learner
        self._hosts = hosts
        self._calls: list[str] = []  # the calls that this learner is in, the outermost first
        self._waiting: dict[int, Wait] = {}  # where others wait, by rank
        self._next_listening = 0.0

    def inside(self, call: str) -> Whereabouts:
        """In `with inside(call):` this learner counts as being in `call`, unless it is in another one already."""
        self._calls.append(call)
        return self  # a generator's context manager would take several times as long, in every step

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self._calls.pop()

    @contextmanager
    def busy(self, block: str, stall_timeout: float) -> Iterator[None]:
        """Inside the block the others wait for this learner without a limit, as long as its process lives."""
        job, has_left = self.of_job, threading.Event()

        def send_notices() -> None:
            while not has_left.wait(min(BUSY_NOTICE_EVERY, stall_timeout / 4 or BUSY_NOTICE_EVERY)):
                job._tell(f"learner {job.rank} is inside {block}")

        thread = threading.Thread(target=send_notices, name="horovod_dpsgd-busy", daemon=True)
        thread.start()
        try:
            yield
        finally:
            has_left.set()
            thread.join()

    def gone_past(self) -> dict[int, str]:
        """In a collective call: return the calls of the learners that have skipped it and taken more steps."""
        waits = self._waiting.items()
        return {rank: w.call for rank, w in waits if w.collectives < self.collectives and w.steps > self.steps}

    def wait_for(self, done: Callable[[], bool], describe: Callable[[], str], stall_timeout: float) -> None:
        """Wait like `waiting.wait_until`. Messages also say which call each learner is in; only one learner warns."""
        if done():  # the usual case, in every step
            if time.perf_counter() >= self._next_listening:
                self._listen()  # or messages would pile up at a learner that never waits
            return
        job, start = self.of_job, time.perf_counter()
        tell_at = start + min(TELL_AFTER, stall_timeout / 2 or TELL_AFTER)
        told = False

        def poll() -> bool:
            nonlocal told
            if done():
                return True
            if told:
                for whereabouts in {self, job}:
                    whereabouts._listen()
            elif time.perf_counter() >= tell_at:
                self._tell(Wait(self._call, self.collectives, self.steps))
                told = True
            return False

        def line() -> str:
            if job._busy_at > start:
                return f"{self.describe()}; {job._busy_notice}"
            advice = f". {UNEQUAL}" if self.steps and self._call == "step()" else ""
            return f"{self.describe()}; {describe()}{advice}"

        wait_until(poll, line, stall_timeout, warn=self._warn, busy_at=lambda: job._busy_at)
        if told:
            self._tell(None)

    def describe(self) -> str:
        """Return for instance "learner 0 is in averaged(), learners 1 and 2 in step(); elsewhere: learner 3 on host2".

        A learner elsewhere computes, or runs the script's own code.
        """
        calls = {rank: wait.call for rank, wait in self._waiting.items()} | {self.rank: self._call}
        not_waiting = {rank: host for rank, host in enumerate(self._hosts) if rank not in calls}
        elsewhere = [f"{names} on {host}" for names, host in _grouped(not_waiting)]
        return in_calls(calls) + (f"; elsewhere: {', '.join(elsewhere)}" if elsewhere else "")

    @property
    def _call(self) -> str:
        return self.call_or(self.of_job.call_or("a call of horovod_dpsgd"))

    def call_or(self, other: str) -> str:
        """Return the call that this learner is in; `other` if it is in none."""
        return self._calls[0] if self._calls else other

    def _warn(self, line: str) -> None:
        """Log a warning, unless a learner with a lower rank waits too: its warning is enough."""
        if all(self.rank < other for other in self._waiting):
            log.warning(line)

    def _tell(self, news: Wait | str | None) -> None:
        """Tell the others where this learner waits, why it is busy (a string), or that its wait is over (None)."""
        with self._sending:
            self._mailbox.announce(news, (other for other in range(len(self._hosts)) if other != self.rank))

    def _listen(self) -> None:
        """Receive all messages. Each replaces the previous one of its sender."""
        self._next_listening = time.perf_counter() + LISTEN_EVERY
        while message := self._mailbox.receive():
            rank, news = message
            if isinstance(news, str):
                self._busy_at, self._busy_notice = time.perf_counter(), news
            elif news:
                self._waiting[rank] = news
            else:
                self._waiting.pop(rank, None)


def in_calls(calls: dict[int, str]) -> str:
    """Return "learner 0 is in averaged(), learners 1 and 2 in step()". calls: by rank."""
    (first, call), *others = _grouped(calls)
    parts = [f"{first} {'are' if first.startswith('learners') else 'is'} in {call}"]
    return ", ".join(parts + [f"{names} in {call}" for names, call in others])


def _grouped(places: dict[int, str]) -> list[tuple[str, str]]:
    """Group ranks by place: return [("learners 0, 2 to 5 and 9", place), ("learner 1", another place), ...]."""
    ranks: dict[str, list[int]] = {}
    for rank in sorted(places):
        ranks.setdefault(places[rank], []).append(rank)
    return [(_name(members), place) for place, members in ranks.items()]


def _name(ranks: list[int]) -> str:
    parts: list[str] = []
    for _, consecutive in groupby(enumerate(ranks), key=lambda pair: pair[1] - pair[0]):
        run = [rank for _, rank in consecutive]
        parts += [f"{run[0]} to {run[-1]}"] if len(run) > 2 else map(str, run)
    *before, last = parts
    return f"learner{'s' if len(ranks) > 1 else ''} " + (f"{', '.join(before)} and {last}" if before else last)
