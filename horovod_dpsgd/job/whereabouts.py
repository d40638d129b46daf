"""Tell the other ranks where this one is in its script, to explain a stall and to learn who takes part in a call.

The latter affects results: under accelerate it decides whether a save holds the mean or one learner's weights, and
whether the ranks share a prepared model (see `integrations/accelerate/callers.py`).

Ranks that wait for some seconds send small messages, also between hosts, and the others answer. Shorter waits cost
nothing.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import groupby
from typing import NamedTuple

from horovod_dpsgd.job.groups import Mailbox
from horovod_dpsgd.job.keepalive import KeepAlive
from horovod_dpsgd.job.pulse import Pulse
from horovod_dpsgd.job.transfers import TransferWatch
from horovod_dpsgd.job.waiting import UNEQUAL, CallError, StallError, log, wait_until
from horovod_dpsgd.pytorch import common_calls
from horovod_dpsgd.system import tcp

TELL_AFTER = 5.0  # seconds of waiting: half the time until the first warning
LISTEN_EVERY = 1.0  # seconds between polls for messages while not waiting
CHECK_EVERY = 0.1  # seconds between two searches for a deadlock, in a long wait
BUSY_NOTICE_EVERY = 60.0  # seconds, at most, between two messages of a rank that is busy
TRANSFER_CHECKS = 6  # in a stall timeout
NAMED_SKIPS = 3  # ranks whose skips a message names
HOW_TO_SKIP = (
    "Call optimizer.step() on every rank, for every batch. To leave out an update, precede it with "
    "`for p in model.parameters(): p.grad = None`"
)
SAME_CALLS = "all ranks must make the same calls, in the same order"
NETWORK_AS_CAUSE = "The network between the hosts is a possible cause"


class Skip(NamedTuple):
    """A step at which a rank did not call `step()`.

    Attributes:
        is_seen: False if only the number of its passes suggests that.
    """

    is_seen: bool
    step: int
    rank: int

    def __str__(self) -> str:
        if self.is_seen:
            return f"rank {self.rank} skipped step() at step {self.step}"
        return f"rank {self.rank} may have skipped step() at step {self.step}, where it ran more passes than usual"


class Script(NamedTuple):
    """What the optimizers of a process know about its script.

    Attributes:
        collectives: The calls that it has begun in the default process group. See `common_calls`.
        spare_steps: How many further steps the others can finish without it.
        left_out: The current step, if the script has gone on without it. That is a skip only if another has taken it.
        steps: The steps that its optimizers have begun, by any algorithm.
    """

    collectives: int = 0
    spare_steps: int = 0
    skip: Skip | None = None
    left_out: Skip | None = None
    steps: int = 0


class Record(NamedTuple):
    """The call in which a rank has long been waiting, or "", and how many collective calls and steps it began.

    Attributes:
        call_in_subgroup: Like `call`, if it waits among only some of the job's ranks.
        mean_at: Its `collectives` when its script last called `averaged()`, or -1.
    """

    script: Script
    call: str
    collectives: int
    steps: int
    call_in_subgroup: str = ""
    mean_at: int = -1


class Busy(NamedTuple):
    """The notice of a rank that may take any time.

    Attributes:
        reason: A sentence for messages.
        calls: Its `common_calls.by_group`. It is not busy for a rank that has yet to begin one of these calls.
    """

    reason: str
    calls: dict[str, int]


class Whereabouts:
    """Where the ranks are, as far as this one knows.

    Args:
        mailbox: A mailbox of this rank that nothing else uses.
        hosts: The host of each rank.

    Attributes:
        collectives, steps: The collective calls, and the steps of a script's optimizers, that this rank has begun.
        of_job: The whereabouts of all processes, where these ranks are only some of them.
        job_ranks: The number that each of these ranks has in the whole job, by which messages name it.
        inspect_script: Returns what is known about the script. Any thread may call it.
        stall_hint: Returns a sentence on where else the script may be waiting, or None.
        keepalive: Knows which hosts do not answer.
        pulse: Ends the job if a rank is frozen. A single rank has none.
        busy_at: The time of the last notice from a rank that is busy.
        suspicion: A sentence on what the script may have done wrong, for all later errors, or "".
        noted_skip: This process's last skip. It and the six before are used only on `of_job`.
    """

    def __init__(self, mailbox: Mailbox, rank: int, hosts: Sequence[str]) -> None:
        self.rank = rank
        self.collectives = self.steps = 0
        self._mean_at = -1
        self.of_job = self
        self.job_ranks: Sequence[int] = range(len(hosts))
        self.inspect_script: Callable[[], Script] = Script
        self.stall_hint: Callable[[], str | None] = lambda: None
        self.keepalive = KeepAlive({})
        self.pulse: Pulse | None = None
        self.busy_at = 0.0
        self.suspicion = ""
        self.noted_skip: Skip | None = None
        self._mailbox = mailbox
        self._hosts = hosts
        self._lock = threading.RLock()  # for the mailbox
        # The last notice, and its time. Unlike `busy_at`, they may be from a rank that is blocked
        self._notice = ""
        self._notice_at = 0.0
        self._calls: list[str] = []  # the calls that this rank is in, the outermost first
        self._waits_in = ""
        self._waiting_subgroup = self  # in which this rank has last waited for long
        self._told: Record | None = None
        self._records: dict[int, Record] = {}  # of the others, by rank. It is replaced, so reading needs no lock
        self._next_listening = self._next_check = 0.0
        self._is_starting = self._has_reported_start = False

    def inside(self, call: str) -> Whereabouts:
        """In `with inside(call):` this rank counts as being in `call`, unless it is in another one already."""
        self._calls.append(call)
        return self  # a generator's context manager would take several times as long, in every step

    def note_mean(self) -> None:
        """Call it inside `averaged()`, so that a rank that is about to save the mean takes part.

        Within another call it has no effect: a framework's evaluation may follow a save that one rank makes alone.
        """
        if len(self._calls) == 1:
            self._mean_at = self.collectives

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self._calls.pop()

    @contextmanager
    def starting(self) -> Iterator[None]:
        """Inside the block long waits are normal, as for a download. One plain line replaces their warnings."""
        self._is_starting = True
        try:
            yield
        finally:
            self._is_starting = False

    @contextmanager
    def busy(self, block: str, stall_timeout: float) -> Iterator[None]:
        """Inside the block the others wait for this rank without a limit, as long as it does not wait itself."""
        job = self.of_job
        has_left = threading.Event()

        def send_notices() -> None:
            while not has_left.wait(min(BUSY_NOTICE_EVERY, stall_timeout / 4 or BUSY_NOTICE_EVERY)):
                is_waiting = job._waits_in or job._waiting_subgroup._waits_in
                if not is_waiting:  # else the rank that it waits for tells all, if that one is busy
                    job._tell(Busy(f"rank {job.rank} is inside {block}", common_calls.by_group()))

        thread = threading.Thread(target=send_notices, name="horovod_dpsgd-busy", daemon=True)
        thread.start()
        try:
            yield
        finally:
            has_left.set()
            thread.join()

    def wait_for(self, done: Callable[[], bool], describe: Callable[[], str], stall_timeout: float) -> None:
        """Wait like `waiting.wait_until`. Messages also say which call each rank is in; only one rank warns.

        The timeout counts from the last time that a waiting rank has seen data move between hosts. After an outage
        of the network it also allows for TCP's backoff.
        """
        if done():  # the usual case, in every step
            if time.perf_counter() >= self._next_listening:
                self._listen(is_waiting=False)  # or messages would pile up at a rank that never waits
            return
        job = self.of_job
        start = time.perf_counter()
        tell_at = start + min(TELL_AFTER, stall_timeout / 2 or TELL_AFTER)
        watch_transfers = job._transfer_check(stall_timeout)
        excused_until = 0.0

        def busy_at() -> float:
            nonlocal excused_until
            # When the link is back, TCP may pause for as long again. Only one outage counts, so that the wait ends
            if not excused_until and job.keepalive.silent_at >= start:
                excused_until = job.keepalive.silent_at + min(tcp.LONGEST_BACKOFF, stall_timeout)
            return max(job.busy_at, excused_until)

        def poll() -> bool:
            if done():
                return True
            if self._waits_in:
                self._listen_in_job()
                watch_transfers()
                if time.perf_counter() >= self._next_check:
                    self._check_order()
            elif time.perf_counter() >= tell_at:
                self._waits_in = self._call
                job._waiting_subgroup = self
                self._tell_record()
            return False

        def line() -> str:
            silent = ", ".join(job.keepalive.silent_hosts)
            if silent:
                return f"{self.describe()}; {describe()}; no answer from {silent}: the network or the host is down"
            if job._notice_at > start:
                return f"{self.describe()}; {job._notice}"
            advice = f". {UNEQUAL}" if self.steps and self._call == "step()" else ""
            if not advice and self._has_one_overtaken():
                advice = f". Another rank has begun a collective call of torch.distributed: {SAME_CALLS}"
            hint = job.stall_hint()
            if hint:
                advice += f". {hint}"
            return self._with_skips(f"{self.describe()}; {describe()}{advice}")

        try:
            wait_until(poll, line, stall_timeout, warn=self._warn, busy_at=busy_at)
        except RuntimeError:  # the job ends, and the others' messages are still to name this call
            self._waits_in = ""
            raise
        finally:
            if self._waits_in:
                self._waits_in = ""
                self._tell_record()

    def _has_one_overtaken(self) -> bool:
        """Return whether a rank has begun a call in the script's default group that this one has not."""
        own = self.record().script.collectives
        return any(other.script.collectives > own for other in self.of_job._records.values())

    def _transfer_check(self, stall_timeout: float) -> Callable[[], None]:
        """Return the function to call during one long wait. While this rank's data move, it counts as busy."""
        watch = TransferWatch(self._mailbox.port)
        next_check = 0.0

        def check() -> None:
            nonlocal next_check
            now = time.perf_counter()
            if now < next_check:
                return
            # Also without a timeout, since the ranks that wait for this one may have one
            next_check = now + (stall_timeout / TRANSFER_CHECKS or BUSY_NOTICE_EVERY)
            if len(set(self._hosts)) > 1 and watch.has_progressed():
                notice = Busy(f"rank {self.rank} was last seen exchanging data with another host", {})
                self._note_busy(notice)
                self._tell(notice)

        return check

    def _check_order(self) -> None:
        """Raise CallError if another rank makes its calls in another order, so that each waits for the other."""
        own = self.record()
        self._next_check = time.perf_counter() + CHECK_EVERY
        for rank, other in self._records.items():
            lacks_collective = other.collectives < own.collectives
            if lacks_collective and other.call and other.steps > own.steps:
                where = self.describe_calls({rank: other.call})
                raise CallError(f"every rank has to enter {own.call} after the same step; {where}. {UNEQUAL}")
            lacks_step = own.call == "step()" and other.steps + other.script.spare_steps < own.steps
            is_blocked = other.script.collectives > own.script.collectives and (lacks_collective or lacks_step)
            # The script's call may be asynchronous, so without a skip the timeout decides
            if is_blocked and any(skip.is_seen for skip in self._skips()):
                calls = self.describe_calls({self.rank: own.call, rank: "a collective call of torch.distributed"})
                raise CallError(f"{calls}, and each waits for the other")

    def ask(self) -> None:
        """In the `done` of a wait: let the others tell where they are now, instead of after `TELL_AFTER`."""
        self._waits_in = self._call
        self._tell_record()

    def records(self) -> dict[int, Record]:
        """Return what the others have last told, by rank."""
        return self._records

    def answer_peers(self) -> None:
        """Answer the ranks that wait. A thread calls it, because the script may be blocked outside this library."""
        self._mailbox.fetch()
        self._listen(is_waiting=False)
        if self._waiting() or (self._told and self._told.script.left_out):  # which may have been taken since
            self._tell_record()

    def note_skip(self, skip: Skip) -> None:
        """Tell the others at once, since this process may have ended when they need to know."""
        self.of_job.noted_skip = skip
        self._tell_record()

    def explain(self, error: RuntimeError) -> None:
        """Add possible causes to the message of an error that has ended a wait."""
        message = str(error)
        if error.args != (message,):  # mpi4py's exception keeps its code there
            return
        if isinstance(error, StallError) and len(set(self.of_job._hosts)) > 1:
            message += f". {NETWORK_AS_CAUSE}"
        error.args = (self.with_causes(message),)

    def with_causes(self, problem: str, records: Sequence[Record] = ()) -> str:
        """Add to a problem's description which ranks have skipped a step, and the `suspicion`, if any.

        Args:
            records: Records that are newer than those which the ranks have told.
        """
        line = self._with_skips(problem, records)
        suspicion = self.of_job.suspicion
        return line if suspicion in line else f"{line}. {suspicion}"

    def _with_skips(self, problem: str, records: Sequence[Record] = ()) -> str:
        self._mailbox.refresh()
        self._listen_in_job()
        skips = self._skips(records)[:NAMED_SKIPS]
        if not skips or HOW_TO_SKIP in problem:
            return problem
        line = f"{problem.replace(f'. {UNEQUAL}', '')}. Before that, {'; '.join(map(str, skips))}. {HOW_TO_SKIP}"
        return f"{line}. {UNEQUAL}" if UNEQUAL in problem and not skips[0].is_seen else line

    def _skips(self, records: Sequence[Record] = ()) -> list[Skip]:
        """Return one skip of each rank that has any. Those that were seen come first, and among them the latest."""
        records = records or [self.record(), *self._records.values()]
        most = max(record.steps for record in records)
        skips = [record.script.skip for record in records]
        skips += [record.script.left_out for record in records if record.steps < most]
        return sorted({skip.rank: skip for skip in sorted(filter(None, skips))}.values(), reverse=True)

    def describe(self) -> str:
        """Return for instance "rank 0 is in averaged(), ranks 1 and 2 in step(); elsewhere: rank 3 on host2".

        A rank elsewhere computes, or runs the script's own code.
        """
        calls = self._waiting() | {self.rank: self._call}
        line = self.describe_calls(calls)
        not_waiting = {self.job_ranks[rank]: host for rank, host in enumerate(self._hosts) if rank not in calls}
        if not_waiting:
            line += f"; elsewhere: {on_hosts(not_waiting)}"
        return line

    def describe_calls(self, calls: dict[int, str]) -> str:
        """Like `in_calls`, for ranks of this group."""
        return in_calls({self.job_ranks[rank]: call for rank, call in calls.items()})

    @property
    def _call(self) -> str:
        return self.call_or(self.of_job.call_or("a call of horovod_dpsgd"))

    def call_or(self, other: str) -> str:
        """Return the call that this rank is in; `other` if it is in none."""
        return self._calls[0] if self._calls else other

    def _warn(self, line: str) -> None:
        """Log a warning, unless a lower rank waits too: its warning is enough."""
        waiting = {self.rank, *self._waiting()}
        if self.of_job._is_starting:
            if self.of_job._has_reported_start:
                return
            self.of_job._has_reported_start = True
            hosts = dict.fromkeys(host for rank, host in enumerate(self._hosts) if rank not in waiting)
            line = f"still loading the data and the model on {', '.join(hosts) or 'all hosts'}"
        if self.rank == min(waiting):
            log.warning(line)

    def _waiting(self) -> dict[int, str]:
        return {rank: record.call for rank, record in self._records.items() if record.call}

    def record(self) -> Record:
        script = self.of_job.inspect_script()  # first: the script may be running, and must not seem to lack a step
        script = script._replace(skip=self.of_job.noted_skip or script.skip)
        in_subgroup = self._waiting_subgroup._waits_in
        # `_mean_at` last, or a collective call of `averaged()` might seem to be another one
        return Record(script, self._waits_in, self.collectives, self.steps, in_subgroup, self._mean_at)

    def _tell_record(self) -> None:
        with self._lock:
            record = self.record()
            if record != self._told:
                self._told = record
                self._tell(record)

    def _tell(self, news: Record | Busy) -> None:
        with self._lock:
            self._mailbox.announce(news, (other for other in range(len(self._hosts)) if other != self.rank))

    def _listen_in_job(self) -> None:
        for whereabouts in {self, self.of_job}:
            whereabouts._listen()

    def _listen(self, is_waiting: bool = True) -> None:
        self._next_listening = time.perf_counter() + LISTEN_EVERY
        with self._lock:
            for rank, news in self._mailbox.arrived(is_waiting):
                if isinstance(news, Busy):
                    self._note_busy(news)
                else:
                    self._records = self._records | {rank: news}

    def _note_busy(self, notice: Busy) -> None:
        self._notice_at = time.perf_counter()
        own = common_calls.by_group()
        if any(calls > own.get(group, math.inf) for group, calls in notice.calls.items()):
            self._notice = (
                f"{notice.reason}, but in a collective call of torch.distributed that rank {self.rank} has not begun: "
                f"{SAME_CALLS}"
            )
        else:
            self._notice = notice.reason
            self.busy_at = self._notice_at


def in_calls(calls: dict[int, str]) -> str:
    """Return "rank 0 is in averaged(), ranks 1 and 2 in step()".

    Args:
        calls: The call that each rank is in.
    """
    (first, call), *others = _grouped(calls)
    parts = [f"{first} {'are' if first.startswith('ranks') else 'is'} in {call}"]
    return ", ".join(parts + [f"{names} in {call}" for names, call in others])


def on_hosts(hosts: dict[int, str]) -> str:
    """Return "rank 0 on host1, ranks 1 and 2 on host2".

    Args:
        hosts: The host of each rank.
    """
    return ", ".join(f"{names} on {host}" for names, host in _grouped(hosts))


def _grouped(places: dict[int, str]) -> list[tuple[str, str]]:
    """Group ranks by place: return [("ranks 0, 2 to 5 and 9", place), ("rank 1", another place), ...]."""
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
    noun = "ranks" if len(ranks) > 1 else "rank"
    if before:
        return f"{noun} {', '.join(before)} and {last}"
    return f"{noun} {last}"
