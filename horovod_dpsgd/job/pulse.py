"""End a job in which a rank is frozen, also where the others may wait for any time: in a save, and at the exit.

A rank that has waited for a while asks who is alive. A thread of each process answers, whatever its script does, so a
slow disk or a long upload is never taken for a frozen host. While nobody waits, nothing is sent.

Another thread judges the answers, because both the script and the first thread can block for good: in a call of MPI or
PyTorch, or in a store that the frozen host keeps. Both count ticks instead of reading a clock, so a job that is
suspended as a whole continues.
"""

import math
import sys
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from typing import NamedTuple

from horovod_dpsgd.job.groups import Group, Mailbox
from horovod_dpsgd.job.transfers import TransferWatch
from horovod_dpsgd.system import tcp

TICK = 1.0  # seconds, the unit of all counts here
MARGIN = 10  # added to the timeout, so that a wait with a limit of its own ends first, and says more
QUESTIONS = 8  # in a timeout
# A thread that runs in these modules waits for other ranks. No flag could mark the script's own collective calls
WAITING_MODULES = (
    "horovod_dpsgd.job.waiting",
    "horovod_dpsgd.job.pulse",
    "horovod_dpsgd.job.groups.",
    "horovod_dpsgd.gossip.",
    "torch.distributed.distributed_c10d",
    "horovod.common.basics",
    "horovod.torch.mpi_ops",
)


class Beat(NamedTuple):
    """A rank's sign of life.

    Attributes:
        is_working: Whether it does anything but wait, or its data move between hosts.
        asks_every: How often it wants to hear from the others. It is infinite in a mere answer.
    """

    is_working: bool
    asks_every: float


class Pulse:
    """Finds the ranks that give no sign of life while all others wait.

    As long as one rank works, nobody is given up: it may be writing the result.

    Args:
        mailbox: One that nothing else uses, and that works while the script is blocked.
        hosts: The host of each rank.
        timeout: Seconds of silence after which a rank is frozen (0: never).
        outage_at: Returns a value that changes whenever the network between the hosts is found to be down.
    """

    def __init__(
        self, mailbox: Mailbox, rank: int, hosts: Sequence[str], timeout: float, outage_at: Callable[[], float]
    ) -> None:
        self.timeout = timeout
        self._mailbox = mailbox
        self._others = [other for other in range(len(hosts)) if other != rank]
        self._transfers = TransferWatch(mailbox.port) if len(set(hosts)) > 1 else None
        self._outage_at = outage_at
        self._outage_before = outage_at()  # the last one before the current wait
        self._ticks = 0
        self._worked_at = 0  # the last tick at which this rank did not wait
        self._progress_at = 0  # the last tick at which any rank was known to work
        self._heard_at = dict.fromkeys(self._others, 0)
        self._sent_at = 0
        self._asked_every = math.inf  # by the questions since then
        self._stopped = threading.Event()
        self._talker: threading.Thread | None = None

    def start(self, group: Group, end_job: Callable[[list[int]], object]) -> None:
        """Watch over the calling thread from now on. `end_job` gets the frozen ranks."""
        threads = {threading.get_ident(), threading.main_thread().ident}

        def talk() -> None:
            while not (self._stopped.wait(TICK) or group.has_ended):
                self.talk()

        def judge() -> None:
            frozen: list[int] = []
            while not frozen:
                time.sleep(TICK)
                if group.has_ended:
                    return
                frozen = self.tick(any(map(_is_waiting, threads)))
            end_job(frozen)

        self._talker = threading.Thread(target=talk, name="horovod_dpsgd-pulse", daemon=True)
        self._talker.start()
        threading.Thread(target=judge, name="horovod_dpsgd-watchdog", daemon=True).start()

    def stop(self) -> None:
        """Stop using the mailbox, when no rank works any more. Later waits still have their limit."""
        self._stopped.set()
        if self._talker:
            self._talker.join()

    def talk(self) -> None:
        """Read the others' beats, and send one if it is due."""
        self._mailbox.fetch()
        self._mailbox.refresh()
        for rank, beat in self._mailbox.arrived(is_waiting=False):
            self._heard_at[rank] = self._ticks
            self._asked_every = min(self._asked_every, beat.asks_every)
            if beat.is_working:
                self._progress_at = self._ticks
        waited = self._ticks - self._worked_at
        period = max(1, self.timeout / QUESTIONS)
        asks_every = period if self.timeout and waited >= period else math.inf
        if self._ticks - self._sent_at < min(asks_every, self._asked_every):
            return
        # On a slow link the beats of others may queue behind the data
        is_working = not waited or (self._transfers is not None and self._transfers.has_progressed())
        if is_working:
            self._progress_at = self._ticks
        self._mailbox.announce(Beat(is_working, asks_every), self._others)
        self._sent_at = self._ticks
        self._asked_every = math.inf

    def tick(self, is_waiting: bool) -> list[int]:
        """Let a second pass, and return the ranks that are frozen."""
        ticks = self._ticks + 1
        if not is_waiting:
            self._worked_at = self._progress_at = ticks
            self._outage_before = self._outage_at()
        self._ticks = ticks  # last, or `talk` might find that this rank waits
        if not self.timeout or self._mailbox.is_lost:  # the rank that kept the store has ended, and nobody can answer
            return []
        limit = self.timeout + MARGIN
        if self._outage_at() != self._outage_before:  # when the link is back, TCP may pause for as long again
            limit += min(tcp.LONGEST_BACKOFF, self.timeout) + MARGIN
        return [rank for rank in self._others if ticks - max(self._heard_at[rank], self._progress_at) > limit]


def _is_waiting(thread: int | None) -> bool:
    innermost = sys._current_frames().get(thread or 0)
    if innermost is None:
        return False
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(innermost))
    return any(module.startswith(WAITING_MODULES) for module in modules)
