"""Let a script of a fixed group save on every rank, or on the main process alone, as it may under accelerate.

A single learner has nothing to average, so its rank 0 waits for nobody. With several, the mean needs every rank. So
rank 0 waits until all have made the same call, or until one has gone on without it: to a later step, to a collective
call, or to its end. No time limit decides that, so a slow rank is never left out.
"""

import functools
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

from torch import distributed

from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.learner.multi_rank import Replicated
from horovod_dpsgd.integrations.mean import Mean
from horovod_dpsgd.integrations.shared_models import BACKWARD
from horovod_dpsgd.job.groups import Group
from horovod_dpsgd.job.whereabouts import Record
from horovod_dpsgd.script import schedule_free
from horovod_dpsgd.script.optimizer import DecentralizedOptimizer
from horovod_dpsgd.script.warnings import log
from horovod_dpsgd.system import processes
from horovod_dpsgd.system.once import Once

ALONE = (
    "only some ranks call %s, as under `if accelerator.is_main_process`, so it gets learner 0's weights. All learners "
    "can resume from these. For their mean, call it on every rank, or inside `with %s.averaged():`"
)


class Place(NamedTuple):
    """A call in the script, and the steps and collective calls before it."""

    call: str
    steps: int
    collectives: int


class Callers:
    """Tells the ranks of a job who else makes a call. Creating one is collective."""

    def __init__(self, group: Group) -> None:
        self._mailbox = group.mailbox()
        self._others = [0] if group.rank else range(1, group.size)  # that this rank talks to
        self._news: defaultdict[Place | None, list[tuple[int, bool]]] = defaultdict(list)  # None: a rank's end
        self._has_missed = False  # whether an earlier call lacked some rank
        if self._others and not group.uses_mpi:  # there the end is a collective call
            processes.at_orderly_exit(lambda: self._send(None, False, self._others))

    def are_all(self, algorithm: Adaptable, call: str) -> bool:
        """Return whether all ranks make this call."""
        place = _place(algorithm, call)
        if algorithm.learners.rank > 0:
            self._send(place, True, [0])
            are_all = self._answer(algorithm, place)
        else:
            callers = self._news[place]
            are_all = self._wait(algorithm, place, lambda: len(dict(callers)) == len(self._others))
            self._send(place, are_all, dict(self._news.pop(place)))
        self._has_missed |= not are_all
        return are_all

    def follow_first(self, algorithm: Adaptable, call: str) -> None:
        """Wait until rank 0 has finished this call, or has gone on without it. Rank 0 does not wait."""
        place = _place(algorithm, call)
        if algorithm.learners.rank > 0:
            self._answer(algorithm, place)
        else:
            self._send(place, True, self._others)

    def _send(self, place: Place | None, answer: bool, ranks: Iterable[int]) -> None:
        for rank in ranks:
            self._mailbox.send((place, answer), rank)

    def _answer(self, algorithm: Adaptable, place: Place) -> bool:
        answers = self._news[place]
        if not self._wait(algorithm, place, lambda: bool(answers)):
            return False
        _, answer = answers.pop(0)
        return answer

    def _wait(self, algorithm: Adaptable, place: Place, done: Callable[[], bool]) -> bool:
        """Wait until `done`, and return True. Return False as soon as a rank that this one talks to has gone on."""
        job = algorithm.learners
        own = job.whereabouts.record()
        polls = 0

        def is_settled() -> bool:
            nonlocal polls
            polls += 1
            if polls == 2 and self._has_missed:  # the wait begins after the first poll
                job.whereabouts.ask()
            records = job.whereabouts.records()
            has_gone_on = any(_is_past(algorithm, k, records[k], own) for k in self._others if k in records)
            if has_gone_on:
                self._mailbox.refresh()  # its last message may be on the way
            for rank, (other, answer) in iter(self._mailbox.receive, None):
                self._news[other].append((rank, answer))
            is_in_next_call = job.rank == 0 and self._has_other_call(place)
            return done() or has_gone_on or is_in_next_call or None in self._news or self._mailbox.is_lost

        with job.inside(place.call):
            job.wait_for(is_settled, lambda: f"rank {job.rank} waits to see which ranks call {place.call}")
        return done()

    def _has_other_call(self, place: Place) -> bool:
        return any(other._replace(call=place.call) == place for other in self._news if other and other != place)


def _place(algorithm: Adaptable, call: str) -> Place:
    own = algorithm.learners.whereabouts.record()
    steps = 0 if algorithm.asynchronous else own.script.steps
    return Place(call, steps, own.collectives)


def _is_past(algorithm: Adaptable, rank: int, other: Record, own: Record) -> bool:
    """Return whether the `other` record, of this rank, is from further on in the script than this process's."""
    if other.collectives > own.collectives:
        return True
    if other.script.collectives > own.script.collectives and distributed.is_initialized():  # else its count is gone
        return True
    if algorithm.asynchronous and rank == 0:  # it may be faster, and will answer
        return False
    replica = algorithm.replica
    is_of_learner = isinstance(replica, Replicated) and rank in replica.gradients.ranks.whereabouts.job_ranks
    waits_for_gradients = is_of_learner and other.call == BACKWARD
    return other.script.steps + waits_for_gradients > own.script.steps


@functools.cache
def _callers_of(group: Group) -> Callers:
    return Callers(group)


class Saves:
    """Chooses the weights that the calls of an accelerator save.

    Args:
        mean: The accelerator's.
        averaged_by: What the script calls `averaged()` on, for messages.
    """

    def __init__(self, mean: Mean, averaged_by: str) -> None:
        self._mean = mean
        self.averaged_by = averaged_by
        self._warn_once = Once(log.warning)

    def connect(self, optimizer: DecentralizedOptimizer) -> None:
        """Call it for each new optimizer. Collective."""
        if not processes.is_elastic():
            _callers_of(optimizer.participant.job)

    @property
    def _has_several_learners(self) -> bool:
        return any(each.participant.replica.counterparts.size > 1 for each in self._mean.optimizers)

    def needs_mean(self, call: str) -> bool:
        """Return whether there are several learners, and all their ranks make this call."""
        if not self._has_several_learners:
            return False
        algorithm = self._mean.optimizers[0].algorithm
        job = algorithm.learners
        if _callers_of(job.group).are_all(algorithm, call):
            return True
        if job.rank == 0 and algorithm.topology is not None and not self._mean.is_on:
            self._warn_once(ALONE, call, self.averaged_by, subject=call)
        return False

    @contextmanager
    def without_mean(self, call: str) -> Iterator[None]:
        """The block saves the models as they are. The other ranks of a single learner then wait for rank 0's files."""
        if not self._mean.optimizers:
            yield
            return
        algorithm = self._mean.optimizers[0].algorithm
        job = algorithm.learners
        with self._mean.unchanged(), job.whereabouts.busy(call, job.stall_timeout):
            yield
        if not self._has_several_learners:
            _callers_of(job.group).follow_first(algorithm, call)

    @contextmanager
    def weights(self, call: str) -> Iterator[None]:
        """Inside the block the models hold the weights that this call is to save."""
        with ExitStack() as stack:
            if processes.is_elastic() or self._mean.is_on or self.needs_mean(call):
                stack.enter_context(self._mean.on())
            else:
                stack.enter_context(self.without_mean(call))
                for optimizer in self._mean.optimizers:
                    stack.enter_context(schedule_free.evaluating(optimizer.optimizer))
            yield
