"""Agree on a step at which asynchronous learners under MPI save after a signal, without waiting for a straggler.

All must save at the same step, or their collective calls would not pair up. So each learner reserves about a second of
steps at a time, by raising a shared counter. A signal locks the counter, and all save at the last reserved step.
"""

from horovod_dpsgd.gossip.async_pairs.counter import SharedCounter
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.signals import ROUND_SECONDS, Asked, Pace, Requests

LOCKED = 2**40  # is added to the step. After each save the counter's offset grows by twice as much


class Reservations:
    """Has the interface of `Rounds`. Creating and closing it is collective."""

    def __init__(self, learners: Learners, requests: Requests) -> None:
        self._learners = learners
        self._requests = requests
        self._counter = SharedCounter(learners)
        self._pace = Pace(ROUND_SECONDS)
        self._request = Asked.NOTHING
        self._offset = self._step = self._reserved = self._save_at = 0

    def asked(self, _step: int) -> Asked:
        """Call it at every step. It counts the calls, since the step itself goes back if the script loads a state."""
        self._step += 1
        self._request = max(self._request, self._requests.take())
        if not self._save_at and (self._request or self._step >= self._reserved):
            self._reserve()
        if self._step != self._save_at:
            return Asked.NOTHING
        request = self._request
        self._request = Asked.NOTHING
        self._offset = self._offset + 2 * LOCKED
        self._reserved = 0
        self._save_at = 0
        return Asked(max(self._learners.gather(request, "the checkpoint that a signal has asked for")))

    def _reserve(self) -> None:
        def raise_to(value: int) -> int:
            return self._counter.raise_to(self._offset + value) - self._offset

        self._pace.adapt(self._pace.microseconds(self._pace.steps))
        self._reserved = self._step + self._pace.steps
        value = raise_to(LOCKED if self._request else self._reserved)
        if self._request and value < LOCKED:  # this learner has locked it, and chooses the step
            value = LOCKED + max(value, self._step)
            raise_to(value)
        while value == LOCKED:  # another learner is about to choose it
            value = raise_to(0)
        self._save_at = max(0, value - LOCKED)

    def close(self) -> None:
        self._counter.free()
