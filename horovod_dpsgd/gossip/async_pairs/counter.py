"""A counter shared by all learners: each value goes to exactly one of them."""

from typing import Any

import numpy as np

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.gossip.transports import mpi_window
from horovod_dpsgd.job.learners import Learners


class SharedCounter:
    """Counts up from `first`; `take` returns the next value, on any learner. Creating and freeing it is collective.

    The counter lies in learner 0's memory. Between nodes, learner 0 needs a progress engine: else a `take` has to wait
    until learner 0 enters MPI.
    """

    def __init__(self, learners: Learners, first: int = 0) -> None:
        from mpi4py import MPI

        self._learners = learners
        try:
            self._acquired = mpi_window.acquire(learners, 8 if learners.rank == 0 else 0, "counter")
        except mpi_window.NoWindow as reason:
            raise MachineError(f"asynchronous learners cannot share their counter, because {reason}") from None
        self._window = self._acquired.handle
        self._window.Lock(0, MPI.LOCK_SHARED, MPI.MODE_NOCHECK)  # it excludes nobody
        if learners.rank == 0:
            # Both arrays must live until the flush
            value = np.array([first], np.int64)
            before = np.empty(1, np.int64)
            self._window.Fetch_and_op(value, before, 0, op=MPI.REPLACE)
            self._window.Flush(0)
        self._add = MPI.SUM
        self._max = MPI.MAX
        learners.barrier("the making of a counter")

    def take(self) -> int:
        return self._update(1, self._add)

    def raise_to(self, value: int) -> int:
        """Set the counter to `value` unless it is higher, and return what it was. Do not combine this with `take`."""
        return self._update(value, self._max)

    def _update(self, value: int, operation: Any) -> int:
        operand = np.array([value], np.int64)
        taken = np.empty(1, np.int64)
        request = self._window.Rget_accumulate(operand, taken, 0, op=operation)
        line = f"learner {self._learners.rank} waits for learner 0, which has a shared counter"
        self._learners.wait_for(request.Test, lambda: line)
        return int(taken[0])

    def free(self) -> None:
        self._window.Unlock(0)
        self._acquired.release(self._learners)
