"""A learner's part in an asynchronous elastic job: its schedulers and its means follow the step of the job."""

from __future__ import annotations

import logging
import time
from typing import Any, cast

from horovod_dpsgd.gossip.elastic_pairs import ElasticPairs
from horovod_dpsgd.job.elastic.membership import Membership
from horovod_dpsgd.job.elastic.peer import Peer
from horovod_dpsgd.job.elastic.swap import MEAN
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.script.elastic_run import NOTICE, ElasticRun, next_save
from horovod_dpsgd.script.participant import Participant
from horovod_dpsgd.script.schedules import SchedulerCorrection, schedulers_among

log = logging.getLogger(__name__)

MIN_SHARE = 1 / 3  # warn about a learner with less than this fraction of an equal share of the batches
WATCHED_STEPS, WATCHED_SECONDS = 50, 3.0  # before shares are judged: others' batch counts may take a heartbeat


class AsynchronousRun(ElasticRun):
    def __init__(self, participant: Participant, everyone: Learners) -> None:
        super().__init__(participant, everyone)
        if self._membership:
            self._membership.mean_index = self._mean_index
        self._shares = self._membership and BatchShareCheck(self._membership)
        self._schedules: dict[int, SchedulerCorrection] = {}  # by the id of the scheduler
        self._began_at = self._saved_for = 0
        self._lag = self._stale  # after a short partition the counts add up

    def stop_at(self, step: int) -> None:
        if self._membership:
            self._membership.count.stops.add(step)

    def note_ends(self, ends: int) -> None:
        for schedule in self._schedules.values():
            schedule.note_ends(ends)

    def _is_save_due(self, membership: Membership, last: int, step: int, wants_save: bool) -> bool:
        """A learner that gets a signal announces a step. One that is already beyond that step saves at once."""
        proposed = max(step, membership.count.furthest()) + NOTICE if wants_save else None
        soonest = next_save(membership, self._saved_for, proposed)
        if soonest is None or step < soonest:
            return False
        self._saved_for = soonest
        return True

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

    def _batches_of_step(self) -> int:
        return self._leader.options.places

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
        exchange = cast(ElasticPairs, self.algorithm.exchange)
        suspended_at = self._leader.call(lambda membership: membership.network.suspended_at)
        if is_new or (is_stale and self.algorithm.step <= suspended_at + self._stale):
            self._go_to(progress)
            exchange.renew()
        else:
            with exchange.continuing():
                self._go_to(progress)
        return True

    def _state(self, request: dict[str, Any]) -> dict[str, Any]:
        counts = self._membership.network.status.batches if self._membership else ()
        return super()._state(request) | {"counts": counts, "saved_for": self._saved_for}

    def _go_to(self, state: dict[str, Any]) -> None:
        super()._go_to(state)
        if self._membership:
            self._membership.count.hear(state["counts"], state["step"])
        self._saved_for = state["saved_for"]

    def _mean_index(self, _step: int) -> int:
        """Return the index of the next means. Learners reach them at different steps, so they are numbered instead.

        A learner skips an index if it trains on although it has passed the step at which others wait.
        """
        network = self._leader.membership.network
        index, own = 0, network.status
        for status in (own, *(peer.status for peer in network.training().values())):
            last, calls, *_ = status.sent.get(MEAN, [0, 0])
            is_over = status is own or status.step < self.algorithm.step
            index = max(index, last + (calls > 0 and is_over))
        return index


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
