"""Handle signals during training: save a checkpoint, or save one and exit.

SIGUSR1 asks for a checkpoint. SIGUSR2, SIGTERM and SIGINT ask for a checkpoint and the end. Open MPI's mpirun forwards
the first two; at SIGTERM it kills the learners within half a second. MPICH's forwards all but SIGUSR2, which kills it.

A signal may reach learners at different steps, or only one learner, but a checkpoint holds the same step of all. So
learners exchange their requests in rounds, and all act on them at the step where a round ends.
"""

import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import IntEnum
from functools import partial
from types import FrameType
from typing import Any, Literal

import torch

from horovod_dpsgd.job.groups import Done
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.system import children
from horovod_dpsgd.system.processes import is_elastic, sparing_children

log = logging.getLogger(__name__)

ROUND_SECONDS = 1.0  # of a round; a request is acted on after two rounds, or five steps, at most
ROUND_STEPS = 2  # the minimum per round: with one, learners would wait for the slowest at every step
SLOW_STEP_SECONDS = 0.5  # five such steps would waste a noticeable part of a scheduler's notice
AUTO_MINUTES = 5  # between two checkpoints by the clock, unless that would take more than
AUTO_SHARE = 0.02  # of the time

Minutes = float | Literal["auto"]
Handler = Callable[[int, FrameType | None], Any] | int | None  # as `signal.signal` has it


class Asked(IntEnum):
    """What a signal asks for. Of several requests the largest counts."""

    NOTHING = 0
    SAVE = 1
    END = 2


SIGNALS = {
    signal.SIGUSR1: Asked.SAVE,
    signal.SIGUSR2: Asked.END,
    signal.SIGTERM: Asked.END,
    signal.SIGINT: Asked.END,
}
ENDING = {signal.SIGTERM, signal.SIGINT}


class Requests:
    """This learner's requests since `take` was last called.

    Args:
        save_seconds: Ask for a checkpoint after this long without one (0: never).

    Attributes:
        by_signal: The signal that asked for the end.
    """

    def __init__(self, save_seconds: float = 0.0) -> None:
        self.save_seconds = save_seconds
        self.by_signal = ""
        self._is_auto = False
        self._asked = Asked.NOTHING
        self._previous: dict[signal.Signals, Handler] = {}
        self._saved_at = time.monotonic()

    @contextmanager
    def listening(self) -> Iterator[None]:
        """Turn signals into requests inside the block. A second SIGINT goes to the previous handler.

        A second SIGTERM does not cut the save short, because a scheduler and a launcher may both send one.

        Child processes started inside the block do not get SIGUSR1 and SIGUSR2. Requests before training are handled
        in its first steps. Requests after the last step are ignored.
        """
        if threading.current_thread() is not threading.main_thread():
            log.warning("signals will not save a checkpoint: Python handles them only in the main thread")
            yield
            return
        self._previous = {number: signal.signal(number, self._handle) for number in SIGNALS}
        ended = threading.Event()
        # This thread does not block the signals. When it gets one, Python calls the handler in the main thread
        threading.Thread(target=ended.wait, name="gets signals", daemon=True).start()
        try:
            with sparing_children():
                yield
        finally:
            ended.set()
            for number, handler in self._previous.items():
                signal.signal(number, handler)

    def save_every(self, minutes: Minutes) -> None:
        """Start the clock that asks for checkpoints. With "auto" its interval follows the time that `saving` takes."""
        self._is_auto = minutes == "auto"
        self._saved_at = time.monotonic()
        self.save_seconds = 60 * (AUTO_MINUTES if minutes == "auto" else minutes)

    def is_overdue(self) -> bool:
        """Return whether the clock asks for a checkpoint."""
        return 0 < self.save_seconds <= time.monotonic() - self._saved_at

    @contextmanager
    def saving(self) -> Iterator[None]:
        """The block saves a checkpoint, which restarts the clock."""
        start = time.monotonic()
        yield
        self._saved_at = time.monotonic()
        if self._is_auto:
            self.save_seconds = max(60 * AUTO_MINUTES, (self._saved_at - start) / AUTO_SHARE)

    def saved(self) -> None:
        """Note that a checkpoint was saved."""
        self._saved_at = time.monotonic()
        if self._asked is Asked.SAVE:
            self._asked = Asked.NOTHING

    def take(self) -> Asked:
        """Return the request, and forget it."""
        request = self._asked
        self._asked = Asked.NOTHING
        return max(request, Asked.SAVE) if self.is_overdue() else request

    def _handle(self, number: int, _frame: FrameType | None) -> None:
        received = signal.Signals(number)
        self._asked = max(self._asked, SIGNALS[received])
        if SIGNALS[received] is Asked.END:
            self.by_signal = self.by_signal or received.name
        if received is signal.SIGINT:
            signal.signal(received, self._previous[received])


class DeferredSignals(Requests):
    """Requests in a script: each signal takes its usual effect once a checkpoint is saved. SIGUSR1 has none by default.

    Attributes:
        wants_save: Whether a signal, or the library itself, asks for a checkpoint.
        seen: The received signals for which a save has begun.
        handler_exit: The exception by which a handler of the script has exited.
    """

    def __init__(self) -> None:
        super().__init__()
        self.received: set[signal.Signals] = set()
        self.seen: set[signal.Signals] = set()
        self.wants_save = False
        self.handler_exit: SystemExit | None = None
        os.register_at_fork(after_in_child=self._after_fork)

    @contextmanager
    def listening(self) -> Iterator[None]:
        """As in `Requests`. A DataLoader's workers that start inside the block outlive a scheduler's signal."""
        with super().listening(), children.running_first(partial(spare_loader_worker, os.getpid())):
            yield

    def _after_fork(self) -> None:
        if signal.getsignal(signal.SIGTERM) == self._handle:
            for number, handler in self._previous.items():
                signal.signal(number, handler)
            spare_loader_worker(os.getppid())

    def _handle(self, number: int, _frame: FrameType | None) -> None:
        received = signal.Signals(number)
        if received is signal.SIGINT and received in self.received:
            self._act(received)
        else:
            self._asked = max(self._asked, SIGNALS[received])
            self.received.add(received)
            self.wants_save = True

    def ending(self) -> int:
        """Return a deferred signal that asks for the end, or 0."""
        return max(self.received - {signal.SIGUSR1}, default=0)

    def deliver(self, must_end: bool = False) -> None:
        """Call it after a save.

        Args:
            must_end: Whether another learner of a fixed group was told to end.
        """
        self.wants_save = False
        self._asked = Asked.NOTHING
        received, self.received, self.seen = self.received, set(), set()
        if must_end and received <= {signal.SIGUSR1}:
            received.add(signal.SIGTERM)
        for number in received:
            self._act(number)

    def _act(self, number: signal.Signals) -> None:
        handler = self._previous[number]
        if callable(handler):
            try:
                handler(number, None)
            except SystemExit as exit_:
                if is_elastic() and not exit_.code:  # status 0 would tell all learners that the job has ended
                    sys.exit(128 + number)
                self.handler_exit = exit_
                raise
        elif handler != signal.SIG_IGN and SIGNALS[number] is Asked.END:
            sys.stdout.flush()
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)


def spare_loader_worker(learner: int, _worker_id: int = 0) -> None:
    """torchrun, Slurm and Ctrl-C also signal a DataLoader's workers, whose death would end the learner unsaved.

    A worker's subprocesses inherit the blocked signals, so the training commands leave a user's own workers alone.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, ENDING)
    threading.Thread(target=_receive_in_worker, args=[learner], daemon=True).start()


def _receive_in_worker(learner: int) -> None:
    while True:
        received = signal.sigwaitinfo(ENDING)
        if torch.utils.data.get_worker_info() is None:  # any other child gets the signal after all
            signal.pthread_sigmask(signal.SIG_UNBLOCK, ENDING)
            signal.raise_signal(received.si_signo)
            signal.pthread_sigmask(signal.SIG_BLOCK, ENDING)
        elif received.si_pid == learner:  # its loader ends it. Without a learner it ends by itself
            os._exit(0)


class Pace:
    """How many steps of the slowest learner fit into some seconds; the same on all learners.

    It begins with one step, and at most doubles, because the first steps of a run take longer.
    """

    def __init__(self, seconds: float) -> None:
        self.steps = 1
        self._seconds = seconds
        self._since = time.monotonic()

    def microseconds(self, steps: int) -> int:
        """Return this learner's time for a step, over the `steps` since the last call."""
        now = time.monotonic()
        passed = now - self._since
        self._since = now
        return int(1e6 * passed / max(1, steps))

    def adapt(self, slowest: int) -> None:
        """Set the number of steps by the slowest learner's microseconds for one."""
        self.steps = max(1, min(2 * self.steps, int(1e6 * self._seconds / max(1, slowest))))


class Rounds:
    """Exchanges the requests of learners that train in step, without stopping them.

    A round begins with a non-blocking reduction of all requests. It ends some steps later, at the same step on all
    learners, when the result has normally arrived.

    Args:
        is_prompt: Whether each slow step is a round, so that a save begins after the step that follows its request.
            A learner can then be only one such step ahead of the slowest.
    """

    def __init__(self, learners: Learners, requests: Requests, is_prompt: bool = False) -> None:
        self._is_prompt = is_prompt
        self._steps = ROUND_STEPS
        self._learners = learners
        self._requests = requests
        self._pace = Pace(ROUND_SECONDS)
        self._begun_at = 0
        self._arrived: Done | None = None

    def asked(self, step: int) -> Asked:
        """Return the requests of the round that ends at `step`, if one does. Collective, at every step."""
        if self._arrived is None:  # a step after the last one ended, so that its request is handled first
            self._begin(step)
            return Asked.NOTHING
        if step < self._begun_at + self._steps:
            self._arrived()  # MPI advances a reduction only when asked about it
            return Asked.NOTHING
        self.close()
        request, slowest = self._all.tolist()
        self._pace.adapt(slowest)
        self._steps = max(ROUND_STEPS, self._pace.steps)
        if self._is_prompt and slowest > 1e6 * SLOW_STEP_SECONDS:
            self._steps = 1
            if not request:
                self._begin(step)
        return Asked(request)

    def close(self) -> None:
        """End the current round. Collective."""
        if self._arrived is not None:
            self._learners.wait_until(self._arrived, "the all-reduce of checkpoint requests")
            self._arrived = None

    def _begin(self, step: int) -> None:
        microseconds = self._pace.microseconds(step - self._begun_at)
        self._begun_at = step
        self._all = torch.tensor([self._requests.take(), microseconds], device="cpu")
        self._arrived = self._learners.group.all_reduce(self._all, largest=True)
