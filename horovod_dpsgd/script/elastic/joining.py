"""Fetch the state of an elastic job for a learner that joins, and serve it to others.

    STARTING --enter()--> READY --the job begins-------------------------------------> TRAINING
                            '----the job is running--> JOINING --catch_up()----------> TRAINING
    TRAINING --it is behind or diverged, or others have a state with more training--> JOINING

A new learner fetches the whole state when its script first reads the step. It then warms up, and in its first `step()`
it catches up: it fetches the weights again if they have aged, and then the job's progress. Until then it neither
updates nor gives weights, so it cannot set the job back or count progress twice, and nobody waits for it.

Everything is fetched by `_fetch`. All ranks of a learner run this code together. What depends on other learners is
decided inside `Leader.call`. A learner can send its state to others only while it is training.

Weights also become outdated if their learner is far behind when a partition ends, and those ahead finish or are lost
before it has averaged with anyone.

Outdated weights can serve as a checkpoint. For example, a learner is suspended at step 100. It wakes up when the others
are at step 500, and they die before it can copy them. Its weights and its step counter both still belong to step 100,
as in a checkpoint, so the job goes on from there. The learner exits instead if its counter has already jumped to 500,
which can happen in an asynchronous job, or if another learner has started with a checkpoint later than step 100.
"""

import copy
import logging
import secrets
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from torch import Tensor

from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.job.elastic.learners import Leader
from horovod_dpsgd.job.elastic.membership import Membership
from horovod_dpsgd.job.elastic.peer import Stage, WeightState
from horovod_dpsgd.job.elastic.probes import SMALL
from horovod_dpsgd.job.elastic.timeouts import CURRENT, STALE
from horovod_dpsgd.script.elastic import rank_states
from horovod_dpsgd.script.elastic.handover import Download, State, answer
from horovod_dpsgd.script.state.progress import Progress
from horovod_dpsgd.script.state.registered import tensors_in

log = logging.getLogger(__name__)

# The parts of a state that a learner can ask for
WHOLE = "whole"
WEIGHTS = "weights"
PROGRESS = "progress"
MAX_REFRESHES = 3
MAX_DONORS = 4  # that divide the coded weights among them, since training keeps each one's link busy


class JoiningRun(Protocol):
    """What joining needs of an `ElasticRun`, which describes these members."""

    algorithm: Decentralized
    progress: Progress

    def state_part(self, part: str, is_reduced: bool) -> State: ...
    def codable(self, part: str) -> list[Tensor]: ...
    def has_other_base(self) -> bool: ...
    def summary(self) -> State: ...
    def check_layout(self, summary: State) -> None: ...
    def start_from_own(self) -> None: ...
    def check_weights(self) -> int: ...
    def load_weights(self, state: State) -> None: ...
    def load_part(self, state: State, keeps_exchanges: bool = False) -> None: ...


class Joining:
    """The state machine by which a learner joins a job, and its counterpart that answers other learners.

    Args:
        refresh_part: What brings the weights up to date over a fast link.

    Attributes:
        stale: `STALE` in steps.
    """

    def __init__(self, learner: JoiningRun, leader: Leader, refresh_part: str) -> None:
        self._learner = learner
        self._leader = leader
        self._ranks = leader.ranks
        self._algorithm = learner.algorithm
        self.stale, self._current = (count * self._algorithm.topology.local_steps for count in (STALE, CURRENT))
        self._refresh_part = refresh_part
        self._origin = 0  # the step from which the job has begun or resumed
        self._is_link_slow = self._has_own_weights = False
        self._refresh_after = 0.0  # the time before which new weights would arrive hardly newer than the last ones

    # The transitions

    def enter(self) -> bool:
        """Begin the job, or take its state. Returns whether this learner has kept its own."""
        learner = self._learner
        call = self._leader.call
        learner.start_from_own()
        step = self._algorithm.step
        run = learner.progress.run
        while call(lambda membership: membership.wait_for_job(step, run)):
            download = Download(learner.state_part(WHOLE, False))
            reply = self._ask(WHOLE, download, limit=SMALL)
            if not reply:
                continue
            job = reply["summary"]
            learner.check_layout(job)
            if self._ranks.share(partial(is_ahead, step, learner.progress.batches, job, self.stale)):
                self.resume_job()
                return True
            self._has_own_weights = self._leader.gather(self._was_saved_with(job), lambda _, by_rank: all(by_rank))
            if not (self._has_own_weights and step == job["step"]):
                state = self._fetch(PROGRESS) if self._has_own_weights else self._rest(WHOLE, download, reply)
                if not state:
                    continue
                if step > job["step"] + self.stale:
                    log.warning("the checkpoint of step %d is not used: the job has seen more training", step)
                learner.load_part(state)
            if job["is_beginning"] and self._leader.stage == Stage.READY:
                self._begin_job()
            else:
                self._origin = job["origin"]
                self._announce_joining(self._algorithm.step)
            return self._has_own_weights
        self._begin_job()
        return True

    def _was_saved_with(self, job: State) -> bool:
        """Return whether this learner has loaded its own part of the checkpoint from which the job has just resumed."""
        step = self._algorithm.step
        run = self._learner.progress.run
        is_recent = job["origin"] > 0 and job["step"] - self.stale <= step <= job["origin"] + self._current
        return bool(is_recent and run and run == job["progress"].get("run") and not self._learner.has_other_base())

    def _begin_job(self) -> None:
        """Learners that are ready start together, so they are answered first."""
        self._note_origin()
        self._leader.call(lambda membership: membership.begin_job(self._origin))
        while self._leader.call(Membership.wait_for_request):
            self.hand_over(is_beginning=True)

    def resume_job(self) -> None:
        """Make this learner's checkpoint, which is ahead of the job, the state of all."""
        self._note_origin()
        self._leader.call(lambda membership: membership.resume_job(self._origin))

    def _note_origin(self) -> None:
        self._origin = self._algorithm.step
        progress = self._learner.progress
        progress.run = self._ranks.share(lambda: progress.run or secrets.randbits(62))

    def _announce_joining(self, step: int) -> None:
        self._leader.call(lambda membership: membership.network.announce(stage=Stage.JOINING, step=step))

    def catch_up(self, needs_state: bool, has_trained_apart: bool) -> bool:
        """Go to the job's step, or stay at that of the weights if the job dies. Returns whether the weights are kept.

        Args:
            has_trained_apart: Whether the weights hold batches that the job lacks. They are then kept at any age,
                unless nobody is left to average them with.
        """
        learner = self._learner
        algorithm = self._algorithm
        keeps_weights = True
        is_new = needs_state or (self._leader.stage == Stage.JOINING and not self._has_own_weights)
        self._announce_joining(algorithm.step)
        job = self._fetch(PROGRESS)
        while needs_state and job and job["step"] < algorithm.step:  # no learner's step may go back
            job = self._fetch(PROGRESS)
        has_trained_apart &= bool(job) and self._has_good_weights()
        for _ in range(0 if has_trained_apart else MAX_REFRESHES):
            job_step = job["step"] if job else self._leader.call(lambda membership: membership.network.furthest_step())
            if self._is_worth_refreshing(job_step - algorithm.step, self.stale):
                self._leader.call(lambda membership: membership.health.note_outdated(algorithm.step))
            has_aged = is_new and keeps_weights and self._is_worth_refreshing(job_step - algorithm.step, self._current)
            if not (job and (needs_state or has_aged or not self._has_good_weights())):
                break
            self._is_link_slow |= not keeps_weights  # the last weights were stale when they arrived
            if needs_state:
                state = self._fetch(WHOLE)
            elif self._is_link_slow:
                state = self._fetch(WEIGHTS)
            else:
                state = self._fetch(self._refresh_part)
            if state and state["step"] >= algorithm.step:
                self._leader.call(Membership.note_state_taken)
                learner.load_part(state)
                keeps_weights = needs_state = False
            del state  # before the next one arrives
            job = self._fetch(PROGRESS)
        if job and job["step"] >= algorithm.step and not needs_state and self._has_good_weights():
            learner.load_part(job, keeps_exchanges=has_trained_apart)
        if self._ranks.is_leader:
            log.warning("learner %d joins the job at step %d", self._leader.place, algorithm.step)
        self._is_link_slow = False
        self._leader.call(lambda membership: membership.begin_step(algorithm.step))
        return keeps_weights

    def _has_good_weights(self) -> bool:
        return self._leader.call(lambda membership: membership.network.status.has_good_weights)

    def _is_worth_refreshing(self, missed_steps: int, tolerated: int) -> bool:
        return missed_steps > tolerated and self._leader.call(lambda _: time.monotonic() > self._refresh_after)

    def refresh(self) -> bool:
        """Replace the outdated weights of a learner that stays in training. Returns whether it has kept them."""
        state = self._fetch(WEIGHTS)
        if state:
            self._learner.load_weights(state)
        self._is_link_slow = False
        return not state

    # Fetching

    def _fetch(self, part: str) -> State | None:
        """Return a part of the job's state, or None if no learner can give it."""
        if self._is_link_slow:
            return self._fetch_reduced(part)
        download = Download(self._learner.state_part(part, False))
        reply = self._ask(part, download, limit=SMALL)
        return reply and self._rest(part, download, reply)

    def _rest(self, part: str, download: Download, first_reply: State) -> State | None:
        """Finish a fetch. If its first reply has only the size, the link's speed decides how the state travels."""
        reply: State | None = first_reply
        nbytes = first_reply.get("bytes")
        if nbytes:
            job = first_reply["summary"]
            steps = self.stale if part == WHOLE else self._current
            # A new run begins with equal weights, however long that takes
            if job["step"] and not self._leader.call(lambda membership: membership.would_arrive(nbytes, steps)):
                self._is_link_slow = True
                if job["is_beginning"] and part == WHOLE:  # the others begin without this learner
                    self._announce_joining(job["step"])
                return self._fetch_reduced(part)
            reply = self._ask(part, download)
        if not reply:
            return None
        download.receive(reply)
        return download.result()

    def _fetch_reduced(self, part: str) -> State | None:
        """Fetch coded weights, and nothing that this learner can rebuild."""
        learner = self._learner
        start = time.monotonic()
        download = Download(learner.state_part(part, True), coded := learner.codable(part), keeps_large=part != WHOLE)
        while reply := self._ask(part, download, is_reduced=True):
            download.receive(reply)
            if not self._leader.gather(bool(download.wishes), lambda _, by_rank: any(by_rank)):
                if coded:
                    self._refresh_after = start + 1.5 * (time.monotonic() - start)
                return download.result()
        return None

    def _ask(self, part: str, download: Download, limit: int = 0, is_reduced: bool = False) -> State | None:
        """Return the reply of this rank's counterpart.

        Args:
            limit: The bytes beyond which it replies only with the size.
        """
        of_ranks = rank_states.combined({"wishes": download.wishes}, self._ranks)
        details = {"of_ranks": of_ranks, "limit": limit, "is_reduced": is_reduced, "is_retry": download.has_begun}
        most = MAX_DONORS if is_reduced and part != PROGRESS else 1
        replies = self._ranks.share(lambda: self._leader.membership.fetch(part, most, **details))
        replies = [rank_states.own(reply, self._ranks) for reply in replies]
        return replies[0] | {"codes": [each for reply in replies for each in reply["codes"]]} if replies else None

    # Answering

    def hand_over(self, first: Callable[[Membership], None] = lambda _: None, is_beginning: bool = False) -> None:
        """Answer the learners that have asked for a state.

        Args:
            first: What the leader does before it looks for them.
        """

        def requests(membership: Membership) -> list[State]:
            first(membership)
            return membership.requests()

        for request in self._leader.call(requests):
            self._algorithm.take_averages()
            if self._learner.check_weights() in (WeightState.OUTDATED, WeightState.DIVERGED):
                return  # the others see that in its status, and ask another learner
            wishes = rank_states.own(copy.deepcopy(request["of_ranks"]), self._ranks)["wishes"]
            state = self._learner.state_part(request["part"], request["is_reduced"])
            state, codes = answer(state, wishes, request["donor"], request["donors"])
            reply: State = {"state": None if request["is_retry"] or request["donor"] else state, "codes": codes}
            nbytes = self._total(sum(t.numel() * t.itemsize for _, t in tensors_in(reply)))
            reply = {"bytes": nbytes, "codes": []} if 0 < request["limit"] < nbytes else reply
            reply["summary"] = self._learner.summary() | {"origin": self._origin, "is_beginning": is_beginning}
            reply = rank_states.combined(reply, self._ranks)
            self._leader.call(partial(Membership.hand_over, request=request, state=reply))

    def _total(self, nbytes: int) -> Any:
        """Return the bytes of all ranks' replies. What is equal on them travels once."""
        is_sharded = self._algorithm.replica.is_sharded
        return self._leader.gather(nbytes, lambda _, by_rank: sum(by_rank) if is_sharded else max(by_rank))


def is_ahead(step: int, batches: int, job: State, margin: int) -> bool:
    """A learner that was cut off and ran on alone has more steps than the job, but less training."""
    return bool(step > job["step"] + margin and batches > job["progress"]["batches"])
