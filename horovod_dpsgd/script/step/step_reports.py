"""Ask the other learners whether their scripts have taken a step, and how far into the script they were at that time.

Nothing is sent until a learner asks. A thread answers, because the script may be blocked in a collective call of its
own, where it waits for the very learner that asks.
"""

import math
import threading
import time
from collections.abc import Callable
from typing import NamedTuple

from horovod_dpsgd.job.learners import Learners

READ_EVERY = 0.5  # seconds between two reads by the thread. A learner that waits in this library answers at once
REMEMBERED = 4096  # steps. With local steps a learner can be far ahead of one that asks
REPORTED = 16  # the last steps, which every report includes


class Position(NamedTuple):
    """How far a script has come.

    Attributes:
        collectives: Its collective calls so far. Each field is infinite for a script that takes no more steps.
        ddp_passes: Its forward passes since the previous step that DistributedDataParallel would have synchronized.
        rejections: How often since the previous step it has discarded gradients as if it were skipping a step.
    """

    collectives: float
    ddp_passes: float = math.inf
    rejections: float = math.inf


class Question(NamedTuple):
    """Did a script take `step` before it reached `position`? Only the field `counter` of the positions is compared."""

    step: int
    position: Position
    counter: str


class Report(NamedTuple):
    """The number of steps that a script has begun, its position now, and its position at some of these steps."""

    steps: int
    position: Position
    taken_at: dict[int, Position]

    def answer(self, question: Question) -> bool | None:
        """Return None if the script has not come far enough to tell."""
        step, position, counter = question
        if step in self.taken_at:
            return bool(getattr(self.taken_at[step], counter) < getattr(position, counter))
        is_comparable = self.steps == step or counter == "collectives"  # the other counters begin anew in each step
        has_passed = is_comparable and getattr(self.position, counter) >= getattr(position, counter)
        has_passed |= self.position.collectives > position.collectives
        return False if has_passed and self.steps <= step else None


class StepReports:
    """Questions and answers about the steps of one optimizer. Creating and closing one is collective.

    Args:
        position: Returns the position of this learner's script. The thread calls it, too.

    Attributes:
        steps: The steps begun since the optimizer was wrapped. Loading a checkpoint does not change this number.
        fetches: What the thread calls to bring messages here, so that no step has to wait for the network.
    """

    def __init__(self, learners: Learners, position: Callable[[], Position]) -> None:
        self._learners = learners
        self._position = position
        self._mailbox = learners.group.mailbox()
        self.fetches = [self._mailbox.fetch]
        self._others = set(range(learners.group.size)) - {learners.group.rank}
        self.steps = 0
        self._taken_at: dict[int, Position] = {}
        self._reports: dict[int, Report] = {}  # the latest of each learner, this one included
        self._unanswered: dict[int, Question] = {}  # by the rank that asks
        self._asked: Question | None = None
        self.lock = threading.RLock()  # hold it to change step and position
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._serve, name="horovod_dpsgd-steps", daemon=True)
        if self._others:
            self._thread.start()

    def begin_step(self, position: Position) -> None:
        with self.lock:
            self._taken_at[self.steps] = position
            self._taken_at.pop(self.steps - REMEMBERED, None)
            self.steps += 1

    def take_back_step(self) -> None:
        with self.lock:
            self.steps -= 1
            del self._taken_at[self.steps]

    def taken_before(self, position: Position, counter: str, timeout: float) -> Position | None:
        """Return where another script took this learner's next step, if one did so before `position`."""
        question = Question(self.steps, position, counter)
        witness = self.wait_for_answer(question, True, timeout)
        return None if witness is None else witness.taken_at[question.step]

    def wait_for_answer(self, question: Question, wanted: bool, timeout: float) -> Report | None:
        """Return a report with the wanted answer. None if all others give the opposite one, or time runs out."""
        end = time.perf_counter() + timeout
        found: list[Report] = []

        def is_settled() -> bool:
            with self.lock:
                answers = self.answers(question)
                found.extend(self._reports[rank] for rank, answer in answers.items() if answer is wanted)
            return bool(found) or None not in answers.values() or self._mailbox.is_lost or time.perf_counter() > end

        if not is_settled():
            self.ask(question)
            self._learners.wait_for(is_settled, lambda: f"rank {self._learners.rank} asks if it has skipped a step")
        return found[0] if found else None

    def ask(self, question: Question) -> None:
        with self.lock:
            if question != self._asked:
                self._asked = question
                self._announce()

    def answers(self, question: Question, is_fresh: bool = False) -> dict[int, bool | None]:
        """Return what each other learner's latest report answers, by rank.

        Args:
            is_fresh: Whether to make sure that no report which was just sent is missed.
        """
        with self.lock:
            if is_fresh:
                self._mailbox.refresh()
            self.answer_peers()
            return {k: self._reports[k].answer(question) if k in self._reports else None for k in self._others}

    def answer_peers(self, is_waiting: bool = True) -> None:
        """Read all messages, and send a report if it answers a question that the last one has left open."""
        with self.lock:
            if self._stopped.is_set() or self._learners.group.has_ended:
                return
            for rank, (report, question) in self._mailbox.arrived(is_waiting):
                self._reports[rank] = report
                if question:
                    self._unanswered[rank] = question
            last = self._reports.get(self._learners.group.rank)
            if last:
                self._unanswered = {k: asked for k, asked in self._unanswered.items() if last.answer(asked) is None}
            if any(self._report().answer(asked) is not None for asked in self._unanswered.values()):
                self._announce()

    def _report(self) -> Report:
        steps = {*range(self.steps - REPORTED, self.steps), *(asked.step for asked in self._unanswered.values())}
        return Report(self.steps, self._position(), {t: self._taken_at[t] for t in steps if t in self._taken_at})

    def _announce(self) -> None:
        # A learner may miss all but the last announcement, so each repeats the question
        report = self._reports[self._learners.group.rank] = self._report()
        self._mailbox.announce((report, self._asked), self._others)

    def _serve(self) -> None:
        while not self._stopped.wait(READ_EVERY):
            if self._learners.group.has_ended:
                continue
            for fetch in self.fetches:
                fetch()
            self.answer_peers(is_waiting=False)
            self._learners.whereabouts.answer_peers()

    def stop(self) -> None:
        """Send a last report, which answers later questions, and end the thread."""
        with self.lock:
            if self._others and not self._learners.group.has_ended:
                self._mailbox.refresh()
                self.answer_peers()
                self._announce()
            self._stopped.set()
        if self._others:
            self._thread.join()

    def close(self) -> None:
        self._mailbox.close()
