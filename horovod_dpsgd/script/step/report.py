"""Tell the user of a script which options its job has, and now and then what limits its speed."""

import os
import sys
import time
from collections import deque
from contextlib import AbstractContextManager, nullcontext
from statistics import fmean, median

from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.pytorch import timeline
from horovod_dpsgd.script.choice import Choice, Options
from horovod_dpsgd.script.observer import StepObserver

QUIET = "DPSGD_QUIET"  # in the environment: with "1", nothing is printed
FIRST_SECONDS = 10.0  # until the first report. Each later one comes after twice as long,
LONGEST_SECONDS = 300.0  # up to this
RECENT = 64  # steps, of which the time and the bytes are reported


class Report(StepObserver):
    """Prints on the first rank of the first learner, to stderr, since a script's own output may be read by a program.

    Args:
        is_first: Whether the model has no other optimizer yet. Only the first reports the time.

    Attributes:
        is_enabled: Whether to print at all.
    """

    def __init__(self, algorithm: Adaptable, choice: Choice, is_first: bool) -> None:
        self._algorithm = algorithm
        self._choice = choice
        self._reports_time = is_first
        has_partners = algorithm.topology is not None and choice.job.size > 1
        self.is_enabled = has_partners and os.environ.get(QUIET) != "1"
        self._told: Options | None = None
        self._timeline: timeline.Timeline | None = None  # while this rank is the one that prints
        self._step_seconds = deque[float](maxlen=RECENT)
        self._stepped_at = 0.0
        self._reported_at = 0.0
        self._interval = FIRST_SECONDS

    def timing(self) -> AbstractContextManager[None]:
        """Count the waits inside the block."""
        return self._timeline.recording() if self._timeline and not timeline.current() else nullcontext()

    def end_step(self) -> None:
        if not (self.is_enabled and self._is_speaker()):
            self._timeline = None
            return
        if self._told != self._choice.current:
            self._told = self._choice.current
            _say(f"{self._describe_job()}, with {self._told}")
        if self._reports_time:
            self._note_time()

    def _is_speaker(self) -> bool:
        job = self._choice.job
        learners = self._algorithm.replica.counterparts
        return job.fixed_group.rank == 0 and learners.rank == learners.training()[0]

    def _describe_job(self) -> str:
        learners = self._algorithm.replica.counterparts.size
        return f"{self._choice.job.size} ranks train as {learners} {'learner' if learners == 1 else 'learners'}"

    def _note_time(self) -> None:
        now = time.perf_counter()
        if self._timeline is None:  # the first step includes a warm-up
            self._timeline = timeline.Timeline(self._algorithm.parameters.device.type)
            self._timeline.restart()
            self._stepped_at = self._reported_at = now
            return

        self._step_seconds.append(now - self._stepped_at)
        self._stepped_at = now
        waited = self._timeline.seconds()["waiting_for_partners"]
        elapsed = now - self._reported_at
        if elapsed >= self._interval:
            times = f"{median(self._step_seconds):.3g} s a step, {100 * waited / elapsed:.0f} % waiting"
            _say(f"step {self._algorithm.step}: {times}, {self._describe_bytes()}")
            self._timeline.restart()
            self._reported_at = now
            self._interval = min(2 * self._interval, LONGEST_SECONDS)

    def _describe_bytes(self) -> str:
        algorithm = self._algorithm
        spans_hosts = algorithm.learners.nodes > 1
        steps = range(max(0, algorithm.step - RECENT), algorithm.step + 1)
        nbytes = algorithm.replica.size * fmean(algorithm.bytes_sent(step, spans_hosts) for step in steps)
        return f"this learner sends {nbytes / 1e6:.3g} MB a step"


def _say(line: str) -> None:
    print(f"horovod_dpsgd: {line}", file=sys.stderr, flush=True)
