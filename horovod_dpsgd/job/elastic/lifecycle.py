"""Decide whether this learner may keep training, and how its exit ends the job.

The job succeeds when the first learner's script has ended, and all writing since the last step is confirmed (see
`writer`). The other learners wait for that news. Without it they exit with status 1, and resume from the checkpoint.

A script that ends with status 0 announces that it has finished. If others continue far beyond that step, either it has
left early or they have missed an early stop. Nobody can tell which, so they fail rather than overwrite a result.
"""

import json
import logging
import os
import random
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NoReturn

from horovod_dpsgd.job.elastic import records
from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.options import CUT_OFF
from horovod_dpsgd.job.elastic.parts import Parts
from horovod_dpsgd.job.elastic.peer import JobOutcome, Peer, Stage
from horovod_dpsgd.job.elastic.probes import Probes
from horovod_dpsgd.job.elastic.timeouts import HEARTBEAT
from horovod_dpsgd.job.elastic.writer import Candidate, WriterRole
from horovod_dpsgd.job.learners import STALL_TIMEOUT
from horovod_dpsgd.job.signals import DeferredSignals
from horovod_dpsgd.job.waiting import StallError
from horovod_dpsgd.terminal.command_line import BAD_INPUT

log = logging.getLogger(__name__)

RESTART = 1  # an exit status after which the launcher starts a replacement
LOST_WRITER = "the first learner was lost before it could save the result"
RESULT_NOT_WRITTEN = "the job has failed, since the first learner could not write the result"
MINORITY = "it is cut off from a larger part of the job, which writes the result"
WATCHED = 4  # the number of learners on other hosts whose addresses the launcher gets


class LeftOver(SystemExit):
    """Ends a learner that the job no longer needs."""


class Lifecycle:
    """Decides whether this learner may keep training, and what its exit means for the job.

    Attributes:
        writer: Follows who is first. This class withholds that role from a learner that is cut off or left over.
        parts: Finds a larger part of the job, from which this one is cut off.
        write_model: Writes the model in the script's stead, for the given reason. Returns why that has failed.
        signals: Those that the script defers until its next checkpoint.
        has_good_mean: Whether the script has got a mean of good weights since its last step.
    """

    def __init__(self, network: Network) -> None:
        self._network = network
        self._options = network.options
        self.writer = WriterRole(network)
        self.parts = Parts(network)
        self.write_model: Callable[[str], str | None] = lambda _reason: None
        self.probes = Probes(network)
        self._record = network.record
        self.signals: DeferredSignals | None = None
        self._known: dict[int, Peer] = {}  # by place, the last learner that has trained there with this one
        self._exit_status: Any = None  # that the script has passed to `sys.exit`
        self.has_good_mean = self._is_aborted = self._has_state = False

    def watch_exit(self) -> None:
        """Record the status that the script passes to `sys.exit`.

        An exit handler must tell other hosts whether the job has ended, but gets no exit status. Neither
        `sys.excepthook` nor `sys.last_value` sees a SystemExit, so only a wrapper can.
        """
        plain_exit = sys.exit

        def noting_exit(status: Any = None) -> NoReturn:
            if threading.current_thread() is threading.main_thread():
                self.note_exit(status)
            plain_exit(status)

        sys.exit = noting_exit

    def note_exit(self, status: Any) -> None:
        """Call it for a SystemExit of the script. The next step or mean shows that the script has caught it."""
        self._exit_status = status

    # Who writes

    def note_step(self) -> None:
        """Call it after joining, and after every step."""
        training = self._network.training()
        if any(self._known.get(place) is not peer for place, peer in training.items()):
            self._note_other_hosts(training)
        self._known |= training
        if not self._has_state:  # before this, the launcher stops a learner whose peers never come
            self._has_state = True
            self._record.set(records.HAS_STATE)
        self._exit_status = None  # the script has caught its SystemExit
        self.has_good_mean = False
        if self._network.status.stage >= Stage.TRAINING:  # one that is still joining has no share in their result
            self.parts.note_members(training.values())
        self.writer.note_step(training)
        self.writer.decide(self._has_result())

    def note_mean(self, members: list[Candidate], is_of_weights: bool) -> None:
        self._exit_status = None
        training = self._network.training()
        places = {member.place for member in members}
        linked = [peer for place, peer in training.items() if place in places]
        lost = [peer for place, peer in self._known.items() if place in places and place not in training]
        self.parts.note_members(linked, lost)
        self.writer.note_mean(members, training, is_of_weights)
        self.writer.decide(self._has_result())

    def _note_other_hosts(self, training: dict[int, Peer]) -> None:
        """If the job could end on other hosts, record whom the launcher can ask, and the size of the job."""
        local = self._record.of_all(records.FOUND_JOB)
        remote = [peer for peer in training.values() if records.Record(peer.status.record).id not in local]
        chosen = random.SystemRandom().sample(remote, min(len(remote), WATCHED))
        self.parts.note_partners(remote)
        if chosen:
            self._record.set(records.RUN_ID, self._network.status.run_id)
            self._record.set(records.REMOTE_LEARNERS, json.dumps([[*p.address, p.status.run_id] for p in chosen]))
        if remote and not self._options.done and len(training) + 1 > self.earlier_size():
            self._record.set(records.JOB_SIZE, len(training) + 1)

    def is_replacement(self) -> bool:
        """Return whether an earlier learner of this launcher has trained. Call it before this one does."""
        return bool(self._record.of_all(records.HAS_STATE))

    def earlier_size(self) -> int:
        """Return how many learners the job has had, if this one replaces one of them and the job may have ended."""
        return max(map(int, self._record.of_all(records.JOB_SIZE).values()), default=0)

    def is_first(self, may_wait: bool = True) -> bool:
        """Return whether this learner may write now. It may have been suspended or cut off since its last step.

        Args:
            may_wait: Whether to wait for the quorum. If not, a learner without it is not first.
        """
        may_write = not (self._is_aborted or self.better_run_id()) and (may_wait or self._has_quorum())
        if may_write:
            self.writer.wait_for_majority()
            self.parts.read()
            self.check()
        is_first = self.writer.decide(may_write and self._has_result())
        self.writer.note_read(is_first)
        return is_first

    def require_confirmation(self) -> None:
        """Exit if the first learner was lost in writing. Call it before a checkpoint that a resume would not repeat."""
        if not self.writer.wait_for_confirmation():
            self._abort(f"{LOST_WRITER}, so the steps since the last checkpoint are repeated", RESTART)

    def better_run_id(self) -> int:
        """Return the ID of the run whose state this learner has to take over, or 0 if it keeps its own."""
        best = self._network.best_run_id(margin=self._network.tolerances.run_lead * self._options.places)
        return 0 if best == self._network.status.run_id else best

    def _finished(self) -> list[Peer]:
        return [peer for peer in self._known.values() if peer.status.stage >= Stage.FINISHED]

    def note_finished(self) -> None:
        """Add the learners of this run that have finished while this one was away from them, and are linked again."""
        with self._network.changed:
            for peer in self._network.peers.values():
                status = peer.status
                is_related = status.run_id == self._network.status.run_id
                if is_related and status.stage >= Stage.FINISHED and status.place is not None:
                    self._known[status.place] = peer

    def has_first_finished(self) -> bool:
        return any(peer.status.is_first for peer in self._finished())

    def _has_result(self) -> bool:
        """Return whether this learner's model may stand for the job's."""
        is_fit = self._network.status.has_good_weights or self.has_good_mean or self.have_all_diverged()
        return is_fit and not (self.has_first_finished() or self.parts.must_yield())

    def have_all_diverged(self) -> bool:
        """Lost learners count until they are replaced: if one had not diverged, the job need not."""
        with self._network.changed:
            training = {peer.status.place: peer for peer in self._network.peers.values() if peer.trains}
        others = (self._known | training).values()
        return self._network.status.has_diverged and all(peer.status.has_diverged for peer in others)

    # Whether to keep training

    def check(self) -> None:
        """Wait for the quorum. Exit if there is none, or if this learner is left over from a job that has ended."""
        network = self._network
        step = network.status.trained_to
        network.note_awake()
        self.exit_if_job_failed()
        if network.was_suspended:
            network.was_suspended = False
            self._check_after_suspension()
        if not self._known and self.is_done():  # it has come after the others had left, but before they had exited
            self._abort("the job has ended without it", 0)
        for peer in self._finished():
            if step > peer.status.step + network.tolerances.overrun and self._has_exited_with_zero(peer):
                self._abort(
                    f"learner {peer.status.place} ended with status 0 at step {peer.status.step}, but this one trains "
                    "on. A script that leaves early must exit with another status. For early stopping, give its "
                    "counters to register_state(), so that new learners stop with the others"
                )
        self.wait_for_quorum()

    def _has_quorum(self) -> bool:
        return self._options.quorum == 1 or bool(self._finished()) or self._count_linked() >= self._options.quorum

    def wait_for_quorum(self) -> None:
        if not self._has_quorum():
            reason = f"it is cut off with fewer learners than the quorum of {self._options.quorum}"
            self._wait_or_abort(self._has_quorum, reason, self._network.stall_timeout)

    def exit_if_signaled(self) -> None:
        """Call it while this learner cannot save: a deferred signal would wait for a checkpoint that may never come."""
        number = self.signals and self.signals.ending()
        if number:
            self._abort("it is told to end, and cannot save a checkpoint now", 128 + number)

    def exit_to_resume(self) -> NoReturn:
        problem = "have diverged" if self._network.status.has_diverged else "are outdated"
        self._abort(f"its weights {problem} and nobody can give it good ones, so it resumes from a checkpoint", RESTART)

    def refuse_job(self, reason: str) -> NoReturn:
        """Exit for good, and with this learner all that wait for the job to begin."""
        self._network.announce(refusal=reason)
        self._let_others_hear()
        self._abort(reason)

    def exit_if_job_failed(self) -> None:
        own = self._network.status
        if own.refusal and own.stage <= Stage.READY:
            self.refuse_job(own.refusal)
        if self._has_job_failed():
            self._abort(RESULT_NOT_WRITTEN)

    def _has_job_failed(self) -> bool:
        """Read the launcher's record too, because the learners that knew of the failure may all have exited."""
        return self._network.status.outcome == JobOutcome.FAILED or bool(self._record.latest(records.JOB_FAILED))

    def _record_failure(self) -> bool:
        """Return whether the job has failed, and if so record it for later learners. Call it before exiting."""
        has_failed = self._has_job_failed()
        if has_failed:
            self._record.set(records.JOB_FAILED)
        return has_failed

    def _count_linked(self) -> int:
        """Newcomers count too: they get their state in this learner's next step."""
        with self._network.changed:
            statuses = [self._network.status, *(peer.status for peer in self._network.peers.values())]
        return len({status.place for status in statuses if status.stage >= Stage.READY} - {None})

    def _check_after_suspension(self) -> None:
        time.sleep(2 * HEARTBEAT)  # until the links that others have closed are noticed
        if any(peer.is_lost for peer in self._known.values()) and not self._finished():
            reason = "it was suspended, and the others are gone: the job may have ended"
            self._wait_or_abort(lambda: self._network.peers, reason, self._options.silence)

    def _wait_or_abort(self, done: Callable[[], object], reason: str, timeout: float) -> None:
        def is_over() -> object:
            result = done() or self.is_done()
            if not result:
                self.exit_if_signaled()
            return result

        with suppress(StallError):
            self._network.wait_for(is_over, lambda: f"learner {self._network.status.place} waits: {reason}", timeout)
        if not done():
            self._abort(*(("the job has ended without it", 0) if self.is_done() else (reason, CUT_OFF)))

    def is_done(self) -> bool:
        """Return whether another learner, the disk or the supervisor reports that the job has ended."""
        has_succeeded = self._network.status.outcome == JobOutcome.SUCCEEDED
        has_succeeded |= "0" in self._record.of_all(records.EXIT_STATUS).values()
        has_succeeded |= bool(self._record.latest(records.JOB_ENDED))
        has_succeeded |= self.parts.has_other_succeeded()
        return has_succeeded or (self._options.done is not None and os.path.exists(self._options.done))

    def _has_exited_with_zero(self, peer: Peer) -> bool:
        """Read the launcher's record: a script that raises SystemExit itself announces its end with any status."""
        status = None
        record = records.Record(peer.status.record)
        deadline = time.monotonic() + STALL_TIMEOUT
        while record.get(records.FOUND_JOB) and time.monotonic() < deadline:  # its launcher runs on this host
            status = record.get(records.EXIT_STATUS)
            if status:
                break
            self._network.note()  # this learner does not hang
            time.sleep(HEARTBEAT / 5)
        if status in (None, "0"):
            return True
        self._known = {place: other for place, other in self._known.items() if other is not peer}
        return False

    def _abort(self, reason: str, status: int = BAD_INPUT) -> NoReturn:
        """Exit without writing anything. After the default status the launcher starts no replacement."""
        self._is_aborted = True
        if self._record_failure():  # a replacement would wait forever for the learners that have exited
            reason = RESULT_NOT_WRITTEN
            status = BAD_INPUT
        self._note_cut_off(status)
        log.error("learner %s stops at step %d: %s", self._network.status.place, self._network.status.step, reason)
        raise LeftOver(status)

    def _note_cut_off(self, status: int) -> None:
        if status == CUT_OFF and self._has_state:
            self._record.set(records.WAS_CUT_OFF)

    # The end

    def leave(self) -> None:
        """At exit: announce the end to the others, and fail unless the job's result is written."""
        network = self._network
        was_stopped = self._record.get(records.EXIT_STATUS)  # by a signal to the launcher
        is_by_signal = isinstance(self._exit_status, int) and self._exit_status > 128
        if self._exit_status and not (is_by_signal or self._is_aborted or was_stopped):
            self.fail(SystemExit(self._exit_status))
        if self._exit_status or self._is_aborted or was_stopped:
            return  # to the others this is a death
        try:
            problem = self._finish() if network.status.stage >= Stage.JOINING else None
        except BaseException as error:  # Python would print it and exit with 0, which ends the job as a success
            problem = f"{error!r} has interrupted its wait for the job's result"
        if problem:
            self._exit(problem, CUT_OFF if problem == MINORITY else RESTART)
        if self.is_done():
            self._record.set(records.FINISHED)
        network.leave()

    def fail(self, error: BaseException) -> None:
        """At exit after an exception: if the previous writer has raised the same, no further one would succeed."""
        if self.writer.note_error(error):
            self._network.announce(outcome=JobOutcome.FAILED)
            self._exit(f"the previous first learner has raised the same {type(error).__name__}, so the job fails")
        elif self._network.status.is_first:
            self._let_others_hear()

    def _let_others_hear(self) -> None:
        self.probes.flush(self._network.peers.copy().values())

    def _exit(self, problem: str, status: int = RESTART) -> NoReturn:
        self._note_cut_off(status)
        log.error("learner %d fails: %s", self._network.status.place, problem)
        self._let_others_hear()
        sys.stdout.flush()
        # An exit handler has no other way to change the status
        os._exit(BAD_INPUT if self._record_failure() else status)

    def _finish(self) -> str | None:
        """Wait for the job's outcome, or until others are so far ahead that they will fail. Returns any problem."""
        network = self._network
        own = self._network.status
        training = self._network.training()
        self._known |= training
        self.parts.read()
        is_first = own.is_first and not self.parts.must_yield()
        if own.stage == Stage.TRAINING:
            network.announce(stage=Stage.FINISHED, is_first=is_first)

        def is_overrun() -> bool:
            last = own.step + network.tolerances.overrun
            is_passed = any(peer.status.trained_to > last for peer in network.training().values())
            return own.stage == Stage.TRAINING and is_passed

        self._wait_at_end(lambda: [] if is_overrun() else list(network.training().values()))
        if is_overrun():
            return None
        if is_first and (problem := self._decide_outcome(training)):
            return problem
        self._wait_at_end(self._deciding)
        if self._has_job_failed():
            return RESULT_NOT_WRITTEN
        self.parts.read()
        if self.is_done():
            return None
        if not self.parts.must_yield():
            return LOST_WRITER
        if self.writer.is_best_member():  # the larger part may yet fail
            self.write_model("this learner is cut off from a larger part of the job")
        return MINORITY

    def _decide_outcome(self, training: dict[int, Peer]) -> str | None:
        """Decide how the job has ended. Returns why it has not succeeded.

        Args:
            training: The other learners when this one's script ended.
        """
        step = self._network.status.step
        if any(peer.status.stage == Stage.TRAINING and peer.status.step > step for peer in training.values()):
            return f"it has ended at step {step}, but another learner trained on until it was lost"
        if not self.writer.wait_for_confirmation():
            return LOST_WRITER
        if self.writer.has_lost_earlier_block():  # a checkpoint may have followed, so a resume would not repeat it
            self._network.announce(outcome=JobOutcome.FAILED)
            return "the first learner was lost in the last averaged() block. Save the model after the last step, too"
        if not self._has_rank_0_finished() and (problem := self.write_model("rank 0 has not reached the job's end")):
            self._network.announce(outcome=JobOutcome.FAILED)
            return problem
        self.parts.note_success()
        self._network.announce(outcome=JobOutcome.SUCCEEDED)
        return None

    def _has_rank_0_finished(self) -> bool:
        self.note_finished()
        return 0 in (self._network.status.place, *(peer.status.place for peer in self._finished()))

    def _deciding(self) -> list[Peer]:
        """Return the learners that may still announce the outcome."""
        own = self._network.status
        peers = self._network.peers.values()
        return [p for p in peers if p.status.is_first and p.status.run_id == own.run_id and not own.outcome]

    def _wait_at_end(self, awaited: Callable[[], list[Peer]]) -> None:
        """Wait until no learner is `awaited`, and none that was just lost can still reconnect.

        There is no time limit, because a script may upload its model after the last step.
        """
        network = self._network

        def describe() -> str:
            others = ", ".join(map(str, awaited())) or "a learner that may reconnect"
            return f"learner {network.status.place} has finished, and waits for {others}"

        network.wait_for(lambda: not (awaited() or network.may_reconnect()), describe, late=awaited)
