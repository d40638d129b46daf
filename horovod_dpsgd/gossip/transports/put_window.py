"""An MPI window that learners on other nodes put into, and the Puts of this learner that are not yet complete."""

from __future__ import annotations

import time
from collections import deque
from typing import TYPE_CHECKING

import numpy as np

from horovod_dpsgd.gossip.transports.messages import Job, completion
from horovod_dpsgd.job.groups import openmpi

if TYPE_CHECKING:
    from mpi4py import MPI

# Over TCP, Open MPI copies all that is put into buffers of its own, and keeps them: one Put would cost a copy of the
# model. Linux's TCP has at most 4 MB in flight anyway
PIECE_BYTES = openmpi.FRAGMENT_BYTES
PIECES_IN_FLIGHT = 8
# MPI may hold a Put back until it is flushed. No tested library does, and a Flush spins for up to a round trip
FLUSH_AFTER = 2.0  # seconds


class PutWindow:
    """Exposes `memory`, an array of bytes, to the learners of `world`. Creating and freeing it is collective.

    refusal: why MPI provides no usable window, or "".
    """

    def __init__(self, world: MPI.Intracomm, memory: np.ndarray) -> None:
        from mpi4py import MPI

        self.memory = memory
        self._requests: dict[int, deque[MPI.Request]] = {}  # by locked rank. mpi4py keeps their buffers alive
        self._unflushed: dict[int, float] = {}  # by rank: the time of the last Put
        try:
            # Not Win.Allocate, for which Open MPI takes room in /dev/shm, and which cannot pin memory for a GPU
            self._window = MPI.Win.Create(memory, comm=world)
        except MPI.Exception as error:
            self.refusal = str(error)
            return
        self._lock(world.rank)
        self.refusal = "" if self._window.model == MPI.WIN_UNIFIED else "a learner cannot poll its own window"

    def put(self, data: np.ndarray, rank: int, offset: int) -> Job:
        """Start to put bytes into a learner's memory. They must not be changed until `flush` has ended."""
        self._lock(rank)
        for start in range(0, len(data), PIECE_BYTES):
            yield from completion(lambda: self._in_flight(rank) < PIECES_IN_FLIGHT)
            self._requests[rank].append(self._window.Rput(data[start : start + PIECE_BYTES], rank, offset + start))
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
        for rank, requests in self._requests.items():
            for request in requests:
                request.Wait()
            self._window.Unlock(rank)
        self._window.Free()
        del self.memory  # a closed exchange may live on

    def _in_flight(self, rank: int) -> int:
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
