"""Tell other learners in which call of this library a learner waits, so that stall messages can say it.

Learners that wait for some seconds send small messages, also between nodes. Shorter waits cost nothing.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from horovod_dpsgd.job.groups import Mailbox
from horovod_dpsgd.job.waiting import log, wait_until

TELL_AFTER = 5.0  # seconds of waiting: half the time until the first warning
LISTEN_EVERY = 5.0  # seconds between looks for messages while not waiting; each learner sends at most two in that time


class Whereabouts:
    """The calls in which learners wait, as far as this one knows.

    mailbox: of this learner, used only for this. hosts: of all learners, by rank.
    """

    def __init__(self, mailbox: Mailbox, rank: int, hosts: Sequence[str]) -> None:
        self.rank = rank
        self._mailbox = mailbox
        self._hosts = hosts
        self._calls: list[str] = []  # the calls that this learner is in, the outermost first
        self._waiting: dict[int, str] = {}  # the calls in which others wait, by rank
        self._next_listening = 0.0

    @contextmanager
    def inside(self, call: str) -> Iterator[None]:
        """Inside the block this learner counts as being in `call`, unless it is in another one already."""
        self._calls.append(call)
        try:
            yield
        finally:
            self._calls.pop()

    def wait_for(self, done: Callable[[], bool], describe: Callable[[], str], stall_timeout: float) -> None:
        """Wait like `waiting.wait_until`. Messages also say which call each learner is in; only one learner warns."""
        if done():  # the usual case, in every step
            if time.perf_counter() >= self._next_listening:
                self._listen()  # or messages would pile up at a learner that never waits
            return
        tell_at = time.perf_counter() + min(TELL_AFTER, stall_timeout / 2 or TELL_AFTER)
        told = False

        def poll() -> bool:
            nonlocal told
            if done():
                return True
            if told:
                self._listen()
            elif time.perf_counter() >= tell_at:
                self._tell(self._call)
                told = True
            return False

        wait_until(poll, lambda: f"{self.describe()}; {describe()}", stall_timeout, warn=self._warn)
        if told:
            self._tell(None)

    def describe(self) -> str:
        """Return for instance "learner 0 is in averaged(), learners 1 and 2 in step(); elsewhere: learner 3 on host2".

        A learner elsewhere computes, or runs the script's own code.
        """
        calls = self._waiting | {self.rank: self._call}
        not_waiting = {rank: host for rank, host in enumerate(self._hosts) if rank not in calls}
        elsewhere = [f"{names} on {host}" for names, host in _grouped(not_waiting)]
        return in_calls(calls) + (f"; elsewhere: {', '.join(elsewhere)}" if elsewhere else "")

    @property
    def _call(self) -> str:
        return self.call_or("a call of horovod_dpsgd")

    def call_or(self, other: str) -> str:
        """Return the call that this learner is in; `other` if it is in none."""
        return self._calls[0] if self._calls else other

    def _warn(self, line: str) -> None:
        """Log a warning, unless a learner with a lower rank waits too: its warning is enough."""
        if all(self.rank < other for other in self._waiting):
            log.warning(line)

    def _tell(self, call: str | None) -> None:
        """Tell the others that this learner waits in `call`, or, with None, that it has stopped waiting."""
        for other in range(len(self._hosts)):
            if other != self.rank:
                self._mailbox.send(call, other)

    def _listen(self) -> None:
        """Receive all messages. Of one learner's the last one counts."""
        self._next_listening = time.perf_counter() + LISTEN_EVERY
        while message := self._mailbox.receive():
            rank, call = message
            if call:
                self._waiting[rank] = call
            else:
                self._waiting.pop(rank, None)


def in_calls(calls: dict[int, str]) -> str:
    """Return "learner 0 is in averaged(), learners 1 and 2 in step()". calls: by rank."""
    (first, call), *others = _grouped(calls)
    words = [f"{first} {'are' if first.startswith('learners') else 'is'} in {call}"]
    return ", ".join(words + [f"{names} in {call}" for names, call in others])


def _grouped(places: dict[int, str]) -> list[tuple[str, str]]:
    """Group ranks by place: return [("learners 0, 2 to 5 and 9", place), ("learner 1", another place), ...]."""
    ranks: dict[str, list[int]] = {}
    for rank in sorted(places):
        ranks.setdefault(places[rank], []).append(rank)
    return [(_name(members), place) for place, members in ranks.items()]


def _name(ranks: list[int]) -> str:
    words: list[str] = []
    start = 0
    for end in range(1, len(ranks) + 1):
        if end == len(ranks) or ranks[end] != ranks[end - 1] + 1:  # the end of a run of consecutive ranks
            run = ranks[start:end]
            words += [f"{run[0]} to {run[-1]}"] if len(run) > 2 else map(str, run)
            start = end
    *before, last = words
    return f"learner{'s' if len(ranks) > 1 else ''} " + (f"{', '.join(before)} and {last}" if before else last)
