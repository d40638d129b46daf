"""A learner's part in an asynchronous elastic job: its schedulers and its means follow the step of the job."""

import logging
import time
from typing import Any, cast

from horovod_dpsgd.gossip.elastic_pairs import ElasticPairs
from horovod_dpsgd.job.elastic.membership import Membership
from horovod_dpsgd.job.elastic.peer import Peer
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.script.elastic.run import ElasticRun
from horovod_dpsgd.script.elastic.schedules import SchedulerCorrection, schedulers_among
from horovod_dpsgd.script.step.participant import Participant

log = logging.getLogger(__name__)

MIN_SHARE = 1 / 3  # warn about a learner with less than this fraction of an equal share of the batches
WATCHED_STEPS, WATCHED_SECONDS = 50, 3.0  # before shares are judged: others' batch counts may take a heartbeat


class AsynchronousRun(ElasticRun):
    def __init__(self, participant: Participant, everyone: Learners) -> None:
        super().__init__(participant, everyone)
        if self._membership:
            self._membership.mean_index = lambda _: self._leader.membership.count.mean_index(self.algorithm.step)
        self._shares = self._membership and BatchShareCheck(self._membership)
        self._schedules: dict[int, SchedulerCorrection] = {}  # by the id of the scheduler
        self._began_at = 0
        self._counted = 0  # the batches since the job began or resumed, as far as `progress` has them
        self._lag = self._stale  # after a short partition the counts add up

    def stop_at(self, step: int) -> None:
        if self._membership:
            self._membership.count.stops.add(step)

    def note_ends(self, ends: int) -> None:
        for schedule in self._schedules.values():
            schedule.note_ends(ends)

    def _is_save_due(self, membership: Membership, last: int, step: int, wants_save: bool) -> bool:
        return membership.count.is_save_due(step, wants_save)

    def checkpoint(self) -> dict[str, Any] | None:
        """A periodic save also answers a request that came during it. All have heard of that by now."""
        if membership := self._membership:
            membership.count.saved_for = membership.network.status.saves
        return super().checkpoint()

    def prepare_step(self) -> bool:
        step = self.algorithm.step
        is_at_stop = bool(self._schedules) and self._leader.call(lambda membership: step in membership.count.stops)
        for schedule in self._schedules.values():
            schedule.correct(is_at_stop)
        keeps_weights = super().prepare_step()
        self._began_at = self.algorithm.step
        if self._began_at != step:  # it has caught up: the schedulers are another learner's, and the stops outdated
            self._schedules.clear()
            self.stop_at(self._began_at + 1)
        return keeps_weights

    def _count_batches(self, steps: int) -> int:
        """Not by steps, which may last for many batches: a second checkpoint within one would not seem newer."""
        before, self._counted = self._counted, self._leader.call(lambda membership: sum(membership.count.by_place))
        return self._counted - before

    def _start_from_own(self) -> None:
        super()._start_from_own()
        self._counted = 0

    def end_step(self) -> None:
        super().end_step()
        self.progress.began_at = self._began_at
        for each in schedulers_among(self.registered):
            correction = self._schedules.setdefault(id(each), SchedulerCorrection(each))
            correction.note_step(self.algorithm.step - self._began_at)
        if self._shares:
            self._shares.check()

    def _join_at(self, progress: dict[str, Any], is_stale: bool, is_new: bool) -> bool:
        """A learner that was cut off keeps its weights, which hold its batches since then, and its exchanges.

        Those of a new or suspended learner would only set the job back. A partner's replace them in a later step.
        """
        exchange, jump = cast(ElasticPairs, self.algorithm.exchange), progress["step"] - self.algorithm.step
        suspended_at = self._leader.call(lambda membership: membership.network.suspended_at)
        if is_new or (is_stale and self.algorithm.step <= suspended_at + self._stale):
            self._go_to(progress)
            exchange.renew(jump)
        else:
            with exchange.continuing():
                self._go_to(progress)
        return True

    def _state(self, request: dict[str, Any]) -> dict[str, Any]:
        state = super()._state(request) | {"counted": self._counted}
        if membership := self._membership:
            status = membership.network.status
            state |= {"counts": status.batches, "saved_for": membership.count.saved_for, "missed": status.missed_steps}
        return state

    def _go_to(self, state: dict[str, Any]) -> None:
        super()._go_to(state)
        self._counted = state["counted"]
        if membership := self._membership:
            membership.count.hear(state["counts"], state["step"])
            membership.count.saved_for = state["saved_for"]
            if "optimizer" in state:  # with the weights
                membership.network.note(missed_steps=state["missed"])


class BatchShareCheck:
    """Warns once about each learner that trains on far fewer batches than the others."""

    def __init__(self, membership: Membership) -> None:
        self._membership, self._warned = membership, set[int]()
        self._watched: tuple[dict[int, Peer], int] | None = None  # the other learners, and the origin of the counts

    def check(self) -> None:
        membership, counts = self._membership, self._membership.count.by_place
        training = membership.network.training()
        if self._watched != (training, membership.count.origin):
            self._watched, self._before, self._since = (training, membership.count.origin), counts, time.monotonic()
        batches = {place: counts[place] - self._before[place] for place in (membership.place, *training)}
        total, is_early = sum(batches.values()), time.monotonic() < self._since + WATCHED_SECONDS
        if is_early or total < WATCHED_STEPS * len(batches) or not membership.is_first:
            return
        for place in batches.keys() - self._warned:
            if batches[place] < MIN_SHARE * total / len(batches):
                self._warned.add(place)
                log.warning(
                    "learner %d has trained on %.0f %% of the batches instead of %.0f %%. If it has its own part of "
                    "the data, the model hardly learns that part. Let every learner draw from all data (with a "
                    "DistributedSampler, shuffle and call set_epoch), or do not pass asynchronous=True",
                    place, 100 * batches[place] / total, 100 / len(batches),
                )  # fmt: skip
