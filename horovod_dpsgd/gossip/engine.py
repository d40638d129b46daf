"""The progress engine: a thread that exchanges messages with other nodes while this learner computes.

Over TCP, MPI transfers do not progress by themselves, neither messages nor one-sided Gets: both sides have to call the
MPI library, which a learner does not do during forward and backward (pmodels/mpich#5565, open-mpi/ompi#9759). So with
more than one node, and only then, this thread calls it.

Weights travel as messages, since both sides know from the topology whom they exchange with. One-sided Gets would cost
more: first a question whether the weights are published, then with Open MPI 5.0.11 three bytes over TCP for every byte
(one with MPICH 4.3.2). They also need a window over all nodes, which Open MPI 4.1 cannot create there with threads.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Generator
from typing import TYPE_CHECKING

from torch import Tensor

from horovod_dpsgd.job.groups.mpi import all_done, parts
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.shutdown import abort

if TYPE_CHECKING:
    from mpi4py import MPI

# A job is a coroutine. When it has to wait, it yields the number of seconds after which it wants to be continued.
Job = Generator[float, None, None]

# Seconds between two calls of MPI
QUIET = 10e-3  # when there is no job: messages may still be in a buffer of MPI's
IDLE = 0.5e-3  # while a job waits for other learners
MOVING = 200e-6  # while data comes in: the socket's buffer must not fill up, but the learner needs its core
AWAITED = 20e-6  # while the learner does nothing but wait for the data
TAGS = 2**15  # message tags that every MPI library has


def completion(test: Callable[[], bool]) -> Job:
    """Return a job that keeps calling `test`, which drives MPI operations, until it returns True."""
    while not test():
        yield MOVING


def send(messages: MPI.Intracomm, weights: Tensor, rank: int, tag: int) -> Job:
    """Start to send `weights` [numel], of any size, to a learner that calls `receive`; return the job that ends it."""
    return completion(all_done([messages.Isend(part, rank, tag) for part in parts(weights)]))


def receive(messages: MPI.Intracomm, weights: Tensor, rank: int, tag: int) -> Job:
    """Start to receive into `weights` [numel] what another learner sends; return the job that ends it.

    Messages with the same sender and tag arrive in the order in which they were sent.
    """
    return completion(all_done([messages.Irecv(part, rank, tag) for part in parts(weights)]))


class Pending:
    """A job that was given to the progress engine. Its result is ready when `done` returns True.

    awaited: whether the learner waits for the job, by calling `done`.
    """

    def __init__(self, job: Job) -> None:
        self.job = job
        self.awaited = False
        self._error: BaseException | None = None
        self._finished = threading.Event()

    def finish(self, error: BaseException | None = None) -> None:
        self._error = error
        self._finished.set()

    @property
    def ended(self) -> bool:
        """Whether the job has ended. Raises the job's exception, if it raised one."""
        ended = self._finished.is_set()  # read before the error, which is set first
        if self._error is not None:
            raise self._error
        return ended

    def done(self) -> bool:
        """Return `ended`, and let the engine poll more often, because the learner does nothing but wait."""
        self.awaited = True
        return self.ended


class ProgressEngine:
    """Runs jobs concurrently on a thread, which also lets MPI answer other learners' requests.

    messages: the communicator of `send` and `receive`. Other jobs may use it where these two are not called.
    Raises RuntimeError if MPI was started without MPI_THREAD_MULTIPLE.
    """

    def __init__(self, learners: Learners) -> None:
        from mpi4py import MPI

        if MPI.Query_thread() != MPI.THREAD_MULTIPLE:
            raise RuntimeError(
                "training on more than one node needs MPI_THREAD_MULTIPLE: start MPI by mpi4py, or ask for that level"
            )
        self.messages = learners.world.Dup()
        self._new: deque[Pending] = deque()
        self._wake = threading.Event()
        self._closing = False
        self._thread = threading.Thread(target=self._run, name="horovod_dpsgd-progress", daemon=True)
        self._thread.start()

    def send(self, weights: Tensor, rank: int, step: int, ready: Callable[[], bool] | None = None) -> Pending:
        """Send `weights` to another learner once `ready()` is true. They may be changed when the job is done."""
        return self.submit(self._send(weights, rank, step, ready))

    def receive(self, weights: Tensor, rank: int, step: int) -> Pending:
        """Receive into `weights`, which must be contiguous, what another learner sends for `step`."""
        return self.submit(self._receive(weights, rank, step))

    def _send(self, weights: Tensor, rank: int, step: int, ready: Callable[[], bool] | None) -> Job:
        while ready is not None and not ready():
            yield MOVING
        yield from send(self.messages, weights, rank, step % TAGS)

    def _receive(self, weights: Tensor, rank: int, step: int) -> Job:
        yield from receive(self.messages, weights, rank, step % TAGS)

    def submit(self, job: Job) -> Pending:
        """Start a job; return at once."""
        pending = Pending(job)
        self._new.append(pending)
        self._wake.set()
        return pending

    def close(self) -> None:
        """Finish all jobs, then end the thread. Collective."""
        self._closing = True
        self._wake.set()
        self._thread.join()
        self.messages.Free()

    def _run(self) -> None:
        running: list[Pending] = []
        try:
            while running or self._new or not self._closing:
                while self._new:
                    running.append(self._new.popleft())
                pauses = [_advance(pending) for pending in running]
                running = [pending for pending, pause in zip(running, pauses, strict=True) if pause is not None]
                self.messages.Iprobe()  # any call lets MPI progress; the result is not used
                longest = AWAITED if any(pending.awaited for pending in running) else QUIET
                self._pause(min([longest, *filter(None, pauses)]))
        except BaseException as error:  # without this thread other learners would wait for ever
            abort(f"the progress engine failed: {type(error).__name__}: {error}")

    def _pause(self, seconds: float) -> None:
        # Not a `get` with timeout of a SimpleQueue: with short timeouts it may never return (seen in Python 3.11)
        if seconds < QUIET:
            time.sleep(seconds)
        elif self._wake.wait(seconds):
            self._wake.clear()


def _advance(pending: Pending) -> float | None:
    """Continue a job; return the seconds until it wants to be continued, or None if it has ended."""
    try:
        return next(pending.job)
    except StopIteration:
        pending.finish()
    except BaseException as error:  # raised again in the learner's thread, by `Pending.ended`
        pending.finish(error)
    return None
