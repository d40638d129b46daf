"""The progress engine: a thread that exchanges messages with other nodes while this learner computes.

Over TCP, MPI transfers do not progress by themselves: both sides have to call the MPI library, which a learner does not
do during forward and backward (pmodels/mpich#5565, open-mpi/ompi#9759). gloo's do, but can only be waited for, without
a timeout or a warning. The thread is started only in jobs that need messages.

A `Job` is a generator. Where it would have to wait, it yields the seconds after which it wants to be continued. So one
thread can drive several transfers at once.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import Future

from torch import Tensor

from horovod_dpsgd.gossip.transports.messages import QUIET, GlooMessages, Job, MPIMessages, completion, two_sided
from horovod_dpsgd.gossip.transports.window import Window
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.shutdown import abort
from horovod_dpsgd.system import threads

AWAITED = 20e-6  # seconds between two polls while the learner does nothing but wait for a job


class Pending:
    """A job that was given to the progress engine.

    Attributes:
        awaited: Whether the learner waits for it, by calling `done`.
    """

    def __init__(self, job: Job) -> None:
        self._job = job
        self.awaited = False
        self._outcome: Future[bool] = Future()

    def advance(self) -> float | None:
        """Continue the job; return the seconds until it wants to be continued, or None if it has ended."""
        try:
            return next(self._job)
        except StopIteration:
            self._outcome.set_result(True)
        except BaseException as error:  # raised again in the learner's thread
            self._outcome.set_exception(error)
        return None

    @property
    def ended(self) -> bool:
        """Whether the job has ended. Raises the job's exception, if it raised one."""
        return self._outcome.done() and self._outcome.result()

    def done(self) -> bool:
        """Return `ended`, and let the engine poll more often, because the learner does nothing but wait."""
        self.awaited = True
        return self.ended


class ProgressEngine:
    """Runs jobs on a thread, which also lets MPI answer other learners' requests. Creating one is collective.

    Args:
        learners: The ranks that exchange weights.
        messages: What moves the weights, and is closed with the engine. The default is two-sided messages.
    """

    def __init__(self, learners: Learners, messages: MPIMessages | GlooMessages | None = None) -> None:
        self._learners = learners
        self.messages = messages or two_sided(learners)
        self._new: deque[Pending] = deque()
        self._wake = threading.Event()
        self._closing = False
        self._has_ended = threads.run_in_background(self._run, "horovod_dpsgd-progress")

    def swap(
        self, message: Tensor, inboxes: Mapping[int, Tensor], step: int, ready: Callable[[], bool] = lambda: True
    ) -> Pending:
        """Once `ready()` is true, send `message` to all ranks in `inboxes`, and receive theirs there."""

        def job() -> Job:
            yield from completion(ready)  # a GPU may still be copying the message to host memory
            yield from self.messages.swap(dict.fromkeys(inboxes, message), inboxes, step)

        return self.submit(job())

    def submit(self, job: Job) -> Pending:
        """Start a job; return at once."""
        pending = Pending(job)
        self._new.append(pending)
        self._wake.set()
        return pending

    def close(self) -> None:
        """Finish all jobs, then release the thread. Collective under MPI."""
        self._closing = True
        self._wake.set()
        line = f"learner {self._learners.rank} waits for its last messages"
        self._learners.wait_for(self._has_ended.is_set, lambda: line)
        self.messages.close()

    def _run(self) -> None:
        running: list[Pending] = []
        try:
            while running or self._new or not self._closing:
                while self._new:
                    running.append(self._new.popleft())
                pause = self._advance(running)
                if running or not self._closing:
                    self._pause(pause)
        except BaseException as error:  # without this thread other learners would wait forever
            abort(f"the progress engine failed: {type(error).__name__}: {error}")

    def _advance(self, running: list[Pending]) -> float:
        """Continue each job once, and remove those that have ended. Return the seconds until the next round."""
        pauses = []
        for pending in list(running):
            pause = pending.advance()
            if pause is None:
                running.remove(pending)
            elif pending.awaited:
                pauses.append(AWAITED)
            else:
                pauses.append(pause)
        pauses.append(self.messages.progress())
        return min(pauses)

    def _pause(self, seconds: float) -> None:
        # Not a `get` with timeout of a SimpleQueue: with short timeouts it may never return (seen in Python 3.11)
        if seconds < QUIET:
            time.sleep(seconds)
        elif self._wake.wait(seconds):
            self._wake.clear()


def describe_route(window: Window, engine: ProgressEngine | None) -> str:
    """Return how weights travel in an exchange that has this shared memory and this engine."""
    if engine is None:
        return "shared memory"
    if len(window.ranks) > 1:
        return f"shared memory and {engine.messages.name}"
    return engine.messages.name
