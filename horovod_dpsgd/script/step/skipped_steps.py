"""Find out whether a script has skipped `step()` on this learner, while other learners have taken that step.

Under DistributedDataParallel (DDP) all ranks see the same gradient norm, and skip together. Here each learner has its
own gradient. One that skips must still average, or its partners would wait for it.

Unused gradients prove nothing: scripts also compute them for attacks, saliency maps and GANs. They are only a reason
to ask the others. A skip is *proven* if another script took the step before a collective call, or before a synchronized
pass through DDP, that this script has begun. All ranks make those in the same order.

If a script makes neither, or a partner already waits for this learner's weights, a proof may come too late. A skip is
then *presumed* if clipped or non-finite gradients were discarded here, and another script took the step without doing
so. If that was wrong, this learner is a step ahead. It notices when the others reach a collective call or end without
taking its step, and then applies its update without averaging. So no update is lost.

Waiting for a proof instead would deadlock a script whose partner waits for it. Raising an error instead would end
scripts that are correct under DDP.
"""

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager

from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.job.connecting import connect_any
from horovod_dpsgd.job.elastic.learners import ElasticLearners
from horovod_dpsgd.job.whereabouts import HOW_TO_SKIP, Skip
from horovod_dpsgd.script.step.passes import PassCounter
from horovod_dpsgd.script.step.step_reports import Position, Question, StepReports
from horovod_dpsgd.script.warnings import log

ANSWER_TIMEOUT = 2.0  # seconds to wait for answers, in addition to twice the time since the previous step
LONG_WAIT = 0.2  # seconds in a step, after which a learner that has presumed a skip asks whether the others will come


class AloneInStep(Exception):
    """Ends the wait for partners whose scripts do not take this step. A flag would need a test in every transport."""


class SkipDetector:
    """Decides which steps of one optimizer were skipped. Creating and closing one is collective.

    Args:
        is_enabled: False for the ranks of an elastic learner, which would have to agree on each guess. Such a learner
            takes another batch instead, while its partner waits.

    Attributes:
        is_polled: Whether the script has read `steps_taken` since the previous step. Its loop may depend on that
            number.
    """

    def __init__(self, algorithm: Adaptable, is_enabled: bool) -> None:
        self._algorithm = algorithm
        self._learners = algorithm.learners
        self._rank = connect_any().rank
        parameters = algorithm.held_parameters if is_enabled and isinstance(algorithm, DPSGD) else tuple
        self.passes = PassCounter(parameters, self._learners.whereabouts)
        self._presumed = self._uncounted = self._collectives_at_presumption = 0
        self.is_polled = self._is_presumed_now = self._is_taken_back = self._has_joined = self._has_ended = False
        self._stepped_at = time.perf_counter()
        self._ask_at: float | None = None  # the time at which to ask whether the others will take the current step
        self.reports = StepReports(algorithm.learners, self._position)

    def _position(self) -> Position:
        if self._has_ended or self._has_joined:
            return Position(math.inf if self._has_ended else self.passes.collectives())
        return self.passes.position()

    def is_suspected(self, is_in_step: bool) -> bool:
        """Return whether there are gradients that no step has used. Only then can `find` succeed."""
        passes = self.passes
        passes.check_gradients()
        return not passes.is_paused and (passes.has_discarded or (passes.has_gradients and not is_in_step))

    def find(self, *, is_in_step: bool = False, is_urgent: bool = False, is_last: bool = False) -> bool:
        """Return whether the next step was skipped here and taken elsewhere. The caller must then average once.

        Args:
            is_in_step: The script has called `step()`, for the current gradients.
            is_last: It will take no more steps.
            is_urgent: A partner, or the script itself, needs the answer before the next pass.
        """
        passes = self.passes
        usual = self.passes.usual
        if not self.is_suspected(is_in_step):
            return False
        now = passes.position()
        if is_last:
            return self._is_taken_before(Position(now.collectives + 1), "collectives")
        has_extra_pass = passes.has_discarded and now.ddp_passes > max(1, usual.ddp_passes)
        if has_extra_pass and self._is_taken_before(now, "ddp_passes"):
            return True
        if passes.has_passed_collective():
            return self._is_taken_before(now, "collectives")
        expects_proof = bool(usual.ddp_passes or usual.collectives)
        is_due = (is_urgent and not is_in_step) or (passes.has_continued and not expects_proof)
        if not (is_due and now.rejections > usual.rejections and self._is_taken_before(now, "rejections")):
            return False
        # Counting a wrong guess would end a loop on `steps_taken` early. Under MPI, not counting a right one could hang
        # that loop, in a collective call that this library cannot see
        is_uncounted = self.is_polled and not (expects_proof or now.ddp_passes or self._learners.group.uses_mpi)
        self._uncounted = self.uncounted + is_uncounted
        self._collectives_at_presumption = passes.collectives()
        self._presumed += 1
        self._is_presumed_now = not passes.has_continued
        return True

    def _is_taken_before(self, position: Position, counter: str) -> bool:
        timeout = ANSWER_TIMEOUT + 2 * (time.perf_counter() - self._stepped_at)
        if isinstance(self._learners, ElasticLearners):
            is_taken = counter == "rejections" and self._is_job_ahead(self._learners, timeout)
            taken_at = Position(position.collectives, 0, 0) if is_taken else None
        else:
            taken_at = self.reports.taken_before(position, counter, timeout)
        if taken_at:
            with self.reports.lock:
                self.reports.begin_step(taken_at)
                self.passes.note_skipped(taken_at)
            self._note_skip(Skip(True, self._algorithm.step, self._rank))
        return taken_at is not None

    def _is_job_ahead(self, learners: ElasticLearners, timeout: float) -> bool:
        """In an elastic job heartbeats report steps. A loop that follows the job's step just takes another batch."""
        network = learners.membership.network
        step = self._algorithm.step
        with network.changed:
            return not self.is_polled and network.changed.wait_for(
                lambda: any(peer.status.step > step for peer in network.training().values()),
                timeout if network.training() else 0,
            )

    @property
    def uncounted(self) -> int:
        """The presumed skips that `steps_taken` leaves out, until a collective call confirms them."""
        is_open = self._uncounted and self.passes.collectives() == self._collectives_at_presumption
        return self._uncounted if is_open else 0

    # The script's steps

    def begin_step(self, has_closure: bool = False) -> bool:
        """Call it when the script begins a step. Returns False if it has already averaged, as a presumed skip."""
        is_made_up = self._is_presumed_now and not self.passes.has_continued  # `zero_grad()`, and then `step()`
        if not has_closure and (is_made_up or self.is_ahead()):
            self._withdraw_presumption()
            return False
        with self.reports.lock:
            self.reports.begin_step(position := self.passes.position())
            self.passes.note_step(self._algorithm.step, position.collectives)
        return True

    def end_step(self) -> None:
        self.passes.reset()  # passes and collective calls inside the step do not count
        if self._is_taken_back:
            self.passes.note_not_averaged()
        self._stepped_at = time.perf_counter()
        self.is_polled = self._is_presumed_now = self._is_taken_back = False

    @contextmanager
    def joined(self) -> Iterator[None]:
        """Inside the block this learner follows the steps of others. Call `note_followed_step` for each."""
        self._has_joined = True
        try:
            yield
        finally:
            self._has_joined = False
            self._uncounted = 0
            self.end_step()

    def note_followed_step(self) -> None:
        self.reports.begin_step(Position(self.passes.collectives()))

    def stop(self) -> None:
        """Remove the hook, and tell the others that this script has ended."""
        self._has_ended = True
        if not self._learners.group.has_ended:
            self._note_last_skips()
        self.passes.watch([])
        self.reports.stop()

    # For the messages of a job that cannot go on. None of this changes what is trained

    def possible_skip(self) -> Skip | None:
        """Return the last skip that the numbers of passes suggest. Any thread may ask."""
        step = self.passes.irregular_step() if isinstance(self._algorithm, DPSGD) else None
        return None if step is None else Skip(False, step, self._rank)

    def left_out(self) -> Skip | None:
        """Return the current step, if the script has run its passes and gone on without it. Any thread may ask."""
        passes = self.passes
        has_gone_on = self._has_ended or passes.has_extra_collective()
        if isinstance(self._algorithm, DPSGD) and passes.is_step_due() and has_gone_on:
            return Skip(passes.has_gradients or passes.has_discarded, self._algorithm.step, self._rank)
        return None

    def _note_skip(self, skip: Skip) -> None:
        """Warn of the first one: a script that hangs or fails in its own collective calls gets no other message."""
        whereabouts = self._learners.whereabouts
        earlier = whereabouts.of_job.noted_skip
        has_warned = earlier is not None and earlier.is_seen
        if skip.is_seen and not has_warned:
            log.warning("%s. That is harmless unless it also skips a counter or a collective. %s", skip, HOW_TO_SKIP)
        if skip.is_seen or not has_warned:
            whereabouts.note_skip(skip)

    def _note_last_skips(self) -> None:
        left_out = self.left_out()
        question = self._question(self.reports.steps)
        if left_out and self.reports.wait_for_answer(question, True, ANSWER_TIMEOUT):
            self._note_skip(left_out)
        elif skip := self.possible_skip():
            self._note_skip(skip)

    # Undoing a wrong guess

    def is_ahead(self) -> bool:
        """Return whether a presumed skip was wrong: another script has continued without taking the next step."""
        if not (self._presumed and isinstance(self._algorithm, DPSGD)):
            return False
        # Weights must not be sent for a step that the others never reach. Usually the last exchange rules that out
        topology = self._algorithm.topology
        step = self._algorithm.step
        rank = self._algorithm.counterparts.rank
        if topology.partners(step, rank) and not topology.partners(step - 1, rank) and self.was_ahead():
            return True
        return False in self.reports.answers(self._question(self.reports.steps), is_fresh=True).values()

    def was_ahead(self) -> bool:
        """Return whether another script has continued without this learner's last step. Blocks until known."""
        last = self._question(self.reports.steps - 1)
        return bool(self._presumed and self.reports.wait_for_answer(last, False, math.inf))

    @contextmanager
    def watching_partners(self) -> Iterator[None]:
        """While the block waits for partners, `answer_peers` raises AloneInStep if they will not come."""
        self._ask_at = time.perf_counter() + LONG_WAIT if self._presumed else None
        try:
            yield
        finally:
            self._ask_at = None

    def answer_peers(self) -> None:
        """Call it while this learner waits for others."""
        self.reports.answer_peers()
        if self._ask_at is not None:
            question = self._question(self.reports.steps - 1)
            if False in self.reports.answers(question).values():
                self.reports.take_back_step()
                self._withdraw_presumption()
                self._is_taken_back = True
                raise AloneInStep
            if time.perf_counter() > self._ask_at:
                self.reports.ask(question)

    def _question(self, step: int) -> Question:
        return Question(step, Position(self.passes.collectives() + 1), "collectives")

    def _withdraw_presumption(self) -> None:
        self._presumed -= 1
        self._uncounted = max(0, self.uncounted - 1)
