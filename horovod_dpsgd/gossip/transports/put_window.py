"""Write into the memory of learners on other nodes by MPI_Put, without blocking, and track when it has arrived."""

import time
from collections import deque

import numpy as np

from horovod_dpsgd.gossip.transports import mpi_window
from horovod_dpsgd.gossip.transports.messages import Job, completion
from horovod_dpsgd.job.groups import openmpi
from horovod_dpsgd.job.learners import Learners

# Over TCP, Open MPI copies all that is put into buffers of its own, and keeps them: one Put would cost a copy of the
# model. Linux's TCP has at most 4 MB in flight anyway
PIECE_BYTES = openmpi.FRAGMENT_BYTES
PIECES_IN_FLIGHT = 8
# MPI may hold a Put back until it is flushed. No tested library does, and a Flush spins for up to a round trip
FLUSH_AFTER = 2.0  # seconds


class PutWindow:
    """Memory that the other learners can write to by MPI_Put. Creating and freeing it is collective.

    Args:
        learners: The ranks that have access.
        nbytes: The size of this learner's memory.
        purpose: What the memory is for.

    Attributes:
        memory: This learner's bytes, which are zeros at first.
        component: The `osc` component of Open MPI that serves the window, or "".

    Raises:
        NoWindow: On all learners, if MPI provides no usable window.
    """

    def __init__(self, learners: Learners, nbytes: int, purpose: mpi_window.Purpose) -> None:
        from mpi4py import MPI

        self._learners = learners
        self._requests: dict[int, deque[MPI.Request]] = {}  # by locked rank. mpi4py keeps their buffers alive
        self._unflushed: dict[int, float] = {}  # by rank: the time of the last Put
        self._acquired = mpi_window.acquire(learners, nbytes, purpose)
        self._window = self._acquired.handle
        self.memory = self._acquired.memory[:nbytes]
        self.component = mpi_window.component_of(self._window)
        self._lock(learners.rank)
        self.sync()
        # Gathering also keeps every learner from putting until all have cleared their memory
        if not all(learners.gather(self._window.model == MPI.WIN_UNIFIED, mpi_window.WHAT)):
            self.free()
            raise mpi_window.NoWindow("this MPI does not let a rank poll its own window")

    def put(self, data: np.ndarray, rank: int, offset: int) -> Job:
        """Start to put bytes into a learner's memory. They must not be changed until `flush` has ended."""
        self._lock(rank)
        for start in range(0, len(data), PIECE_BYTES):
            yield from completion(lambda: self._in_flight(rank) < PIECES_IN_FLIGHT)
            piece = data[start : start + PIECE_BYTES]
            # Unlike Put, Rput returns a request, which can be tested without blocking
            request = self._window.Rput(piece, rank, offset + start)
            self._requests[rank].append(request)
            self._unflushed[rank] = time.monotonic()

    def flush(self, rank: int) -> Job:
        """Wait until all that was put into a learner's memory has arrived."""
        yield from completion(lambda: not self._in_flight(rank))
        self._flush(rank)

    def progress(self) -> bool:
        """Flush Puts that are older than FLUSH_AFTER; return whether MPI is still sending others."""
        is_sending = False
        for rank, put_at in list(self._unflushed.items()):
            if self._in_flight(rank):
                is_sending = True
            elif time.monotonic() - put_at > FLUSH_AFTER:
                self._flush(rank)
        return is_sending

    def sync(self) -> None:
        """Order this learner's own reads and writes of `memory` with those of MPI."""
        self._window.Sync()

    def free(self) -> None:
        """Complete this learner's Puts, and give up the memory. Collective."""
        for rank, requests in self._requests.items():
            for request in requests:
                request.Wait()
            self._window.Unlock(rank)
        self._acquired.release(self._learners)
        del self.memory, self._acquired  # a closed exchange may live on

    def _in_flight(self, rank: int) -> int:
        """Return the number of Puts to a learner whose data MPI still needs."""
        requests = self._requests.get(rank, deque())
        while requests and requests[0].Test():
            requests.popleft()
        return len(requests)

    def _flush(self, rank: int) -> None:
        if self._unflushed.pop(rank, None) is not None:
            self._window.Flush(rank)

    def _lock(self, rank: int) -> None:
        """Begin the access epoch for a learner, which lasts until `free`. It excludes nobody.

        Not Lock_all: under it Open MPI's Flush for one partner would also wait for the others.
        """
        from mpi4py import MPI

        if rank not in self._requests:
            self._requests[rank] = deque()
            self._window.Lock(rank, MPI.LOCK_SHARED, MPI.MODE_NOCHECK)
