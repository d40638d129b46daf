"""Find out whether all ranks of a fixed group make a call, or only some, as under `if accelerator.is_main_process`.

Rank 0 waits until all have made the same call, or until one has gone on without it: to a later step, to a collective
call, or to its end. No time limit decides that for a mean, so a slow rank is never left out of one.
"""

import math
import threading
import time
from collections.abc import Callable, Container, Iterable
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

from torch import distributed

from horovod_dpsgd.algorithms.learner.learner_gradients import BACKWARD
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.job.groups import Group
from horovod_dpsgd.job.learners import STALL_TIMEOUT, Learners
from horovod_dpsgd.job.whereabouts import Record
from horovod_dpsgd.pytorch import common_calls
from horovod_dpsgd.script.step.participant import inspect_script, open_in
from horovod_dpsgd.script.step.step_reports import READ_EVERY
from horovod_dpsgd.system import processes

OUTDATED = 2.0  # seconds for which a rank may still seem to wait in a backward pass that has ended
REMEDY = (
    "If only some ranks save, call accelerator.wait_for_everyone() on every rank after that, or save inside "
    "`with accelerator.averaged():`"
)


class Call(NamedTuple):
    """A call in the script.

    Attributes:
        name: For messages.
        detail: Tells apart calls of one name. Such a call gives way to one without it, which has more to lose.
        is_mean: Whether all that it needs of the other ranks is `averaged()`, by whichever call they come there.
    """

    name: str
    detail: str = ""
    is_mean: bool = False

    def pairs_with(self, other: Call) -> bool:
        return self == other or (self.is_mean and other.is_mean)


class Place(NamedTuple):
    """A call, and the collective calls and steps before it. A rank that has skipped a step counts fewer."""

    call: Call
    collectives: int
    steps: int


class Message(Enum):
    """What a rank says about a `Place`."""

    WAITS = auto()  # to rank 0
    HAS_GONE_ON = auto()  # to rank 0, whose answer it no longer needs
    ALL_CALL = auto()  # rank 0's answers
    SOME_CALL = auto()
    HAS_ENDED = auto()  # which has no place


class Callers:
    """Tells the ranks of a job who else makes a call. Creating one is collective."""

    def __init__(self, job: Learners) -> None:
        self._mailbox = job.group.mailbox()
        self._others = [0] if job.rank else range(1, job.size)  # that this rank talks to
        self._waiting: dict[int, Place] = {}  # on rank 0: the ranks that wait for its answer
        self._answers: dict[Place, bool] = {}  # on the others
        self._has_one_ended = False
        self._missed: set[Call] = set()  # that have lacked some rank before
        if not job.group.uses_mpi:  # there the end is a collective call
            processes.at_orderly_exit(lambda: self._send(Message.HAS_ENDED, None, self._others))
        common_calls.start()
        _answer_without_optimizers(job)

    def are_all(self, job: Learners, call: Call, of_learner: Container[int], is_optional: bool = False) -> bool:
        """Return whether all ranks make this call.

        Args:
            of_learner: The ranks of this learner.
            is_optional: Whether the script can go on without the others. A rank then counts as absent after the stall
                timeout, instead of ending the job. One that waits for this rank by the script's own means, such as a
                file or another process group, cannot be told from a slow one.
        """
        patience = math.inf
        if is_optional:
            patience = min(job.stall_timeout or STALL_TIMEOUT, STALL_TIMEOUT)
            job = job.without_timeout()
        place = _place(job, call)
        wait = partial(self._wait, job, call, of_learner, patience)
        in_mean = partial(self._in_mean, job, call)
        if job.rank > 0:
            self._send(Message.WAITS, place, [0])
            wait(lambda: place in self._answers or bool(in_mean()))
            if not self._answers.get(place):
                self._send(Message.HAS_GONE_ON, place, [0])
            are_all = self._answers.pop(place, bool(in_mean()))
        else:
            wait(lambda: self._is_decided(place, in_mean()))
            callers = self._callers(place)
            are_all = len({*callers, *in_mean()}) == len(self._others)
            self._answer(callers, are_all)
        if not are_all:
            self._missed.add(call)
        elif in_mean():  # this rank may be about to enter that same `averaged()`, alone
            job.whereabouts.suspicion = f"{call.name} has shared a mean with the averaged() of another rank. {REMEDY}"
        return are_all

    def meet(self, job: Learners, call: Call) -> None:
        """Wait for the ranks of a single learner that make this call. Rank 0 stops that once it has been alone."""
        if job.rank == 0 and call in self._missed:
            self._receive()
            self._send(Message.SOME_CALL, _place(job, call), self._others)
        else:
            self.are_all(job, call, range(job.size), is_optional=True)

    def _callers(self, place: Place) -> list[int]:
        return [rank for rank, call in self._calls_at(place).items() if call.pairs_with(place.call)]

    def _calls_at(self, place: Place) -> dict[int, Call]:
        return {rank: other.call for rank, other in self._waiting.items() if other.collectives == place.collectives}

    def _in_mean(self, job: Learners, call: Call) -> set[int]:
        """Return the ranks that take part in this call by `averaged()` itself, which sends no message."""
        if not call.is_mean:
            return set()
        own = job.whereabouts.record()
        records = job.whereabouts.records()
        return {k for k in self._others if k in records and _awaits_mean(records[k], own, call in self._missed)}

    def _is_decided(self, place: Place, in_mean: set[int]) -> bool:
        """On rank 0: return whether all others are in this call, or one is in the next."""
        calls = self._calls_at(place)
        if not place.call.detail:
            self._answer([rank for rank, call in calls.items() if call.detail], False)
        is_in_next_call = any(not call.pairs_with(place.call) for call in self._calls_at(place).values())
        return is_in_next_call or len({*self._callers(place), *in_mean}) == len(self._others)

    def _answer(self, ranks: Iterable[int], are_all: bool) -> None:
        for rank in ranks:
            self._send(Message.ALL_CALL if are_all else Message.SOME_CALL, self._waiting.pop(rank), [rank])

    def _send(self, message: Message, place: Place | None, ranks: Iterable[int]) -> None:
        for rank in ranks:
            self._mailbox.send((message, place), rank)

    def _receive(self) -> None:
        for rank, (message, place) in iter(self._mailbox.receive, None):
            if message is Message.HAS_ENDED:
                self._has_one_ended = True
            elif message is Message.WAITS:
                self._waiting[rank] = place
            elif message is Message.HAS_GONE_ON:
                self._waiting.pop(rank, None)
            else:
                self._answers = {place: message is Message.ALL_CALL}

    def _wait(
        self, job: Learners, call: Call, of_learner: Container[int], patience: float, done: Callable[[], bool]
    ) -> None:
        """Wait until `done`, until a rank that this one talks to has gone on, or none is busy for `patience` s."""
        own = job.whereabouts.record()
        was_missed = call in self._missed
        remedy = "" if call.detail else f". {REMEDY}"
        polls = 0
        start = time.perf_counter()

        def is_settled() -> bool:
            nonlocal polls
            polls += 1
            if polls == 2 and was_missed:  # the wait begins after the first poll
                job.whereabouts.ask()
            records = job.whereabouts.records()
            mates = of_learner if time.perf_counter() > start + OUTDATED else ()
            elsewhere = (records.keys() & self._others) - self._in_mean(job, call)
            has_gone_on = any(_is_past(records[k], own, k in mates, was_missed) for k in elsewhere)
            has_gone_on |= time.perf_counter() > max(start, job.whereabouts.busy_at) + patience
            if has_gone_on:
                self._mailbox.refresh()  # its last message may be on the way
            self._receive()
            return done() or has_gone_on or self._has_one_ended or self._mailbox.is_lost

        with job.inside(call.name):
            job.wait_for(is_settled, lambda: f"rank {job.rank} waits to see which ranks call {call.name}{remedy}")


def _place(job: Learners, call: Call) -> Place:
    own = job.whereabouts.record()
    return Place(call, own.collectives, own.script.steps)


def _is_past(other: Record, own: Record, is_of_learner: bool, was_missed: bool) -> bool:
    """Return whether the `other` record is from further on in the script than this process's.

    Args:
        is_of_learner: Whether that rank needs this one for its backward passes.
        was_missed: Whether the call has lacked a rank before.
    """
    if other.collectives != own.collectives:  # an old record may count the calls of an earlier process group
        return other.collectives > own.collectives
    # The script's own collective calls. Their count is gone with the process group
    if distributed.is_initialized() and other.script.collectives > own.script.collectives:
        return True
    if is_of_learner and other.call == BACKWARD:  # it waits for this rank, unless it is still behind
        return other.script.steps >= own.script.steps
    # More steps alone prove nothing, after a skipped step or in an asynchronous job
    is_stuck = "step()" in (other.call, other.call_in_subgroup)
    return other.script.steps > own.script.steps and (was_missed or is_stuck)


def _awaits_mean(other: Record, own: Record, was_missed: bool) -> bool:
    """Return whether the `other` record is from an `averaged()` that waits for this process, at this place."""
    before = other._replace(collectives=own.collectives)  # without the collective call in which it waits
    return other.mean_at == own.collectives and not _is_past(before, own, False, was_missed)


def _answer_without_optimizers(job: Learners) -> None:
    """Tell waiting ranks where this one is, even if it is blocked outside this library. Optimizers do that too."""
    job.whereabouts.inspect_script = partial(inspect_script, job.group)
    has_ended = threading.Event()

    def serve() -> None:
        while not (has_ended.wait(READ_EVERY) or job.group.has_ended):
            if not open_in[job.group]:
                job.whereabouts.answer_peers()

    def stop() -> None:
        has_ended.set()
        thread.join()

    thread = threading.Thread(target=serve, name="horovod_dpsgd-callers", daemon=True)
    thread.start()
    processes.at_orderly_exit(stop)


_of_job: dict[Group, Callers] = {}


def of(job: Learners) -> Callers:
    """Return the `Callers` of a fixed group of several ranks. The first call is collective."""
    if job.group not in _of_job:
        _of_job[job.group] = Callers(job)
    return _of_job[job.group]


def start() -> None:
    """Make that first call, if this process needs it."""
    if processes.is_elastic() or processes.parent_rank_info() is not None:
        return
    job = connect()
    if job.size > 1:
        of(job)
