"""A learner's part in an asynchronous elastic job: its schedulers and its means follow the step of the job."""

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, cast

from horovod_dpsgd.gossip.async_pairs.elastic_pairs import ElasticPairs
from horovod_dpsgd.job.elastic.membership import Membership
from horovod_dpsgd.job.elastic.peer import Peer, Stage, WeightState
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.script import mean, schedule_free
from horovod_dpsgd.script.elastic.joining import WHOLE
from horovod_dpsgd.script.elastic.run import ElasticRun, Repair
from horovod_dpsgd.script.elastic.schedules import SchedulerCorrection, schedulers_among
from horovod_dpsgd.script.step.participant import Participant
from horovod_dpsgd.system.once import Once

log = logging.getLogger(__name__)

URGENT_PASSES = 2  # of a new learner, whose weights have aged in the transfer (see `PairCoding`)
MIN_SHARE = 1 / 3  # warn about a learner with less than this fraction of an equal share of the batches
# before shares are judged: others' batch counts may take a heartbeat
WATCHED_STEPS = 50
WATCHED_SECONDS = 3.0


class AsynchronousRun(ElasticRun):
    """An `ElasticRun` whose step counts the batches of all learners, each of which trains at its own speed."""

    _repair_of_outdated = Repair.REFRESH_WEIGHTS  # its step follows from the batch counts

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
        if self._membership:
            self._membership.count.note_end(self.algorithm.step)
        for schedule in self._schedules.values():
            schedule.note_ends(ends)

    def _is_save_due(self, membership: Membership, last: int, step: int, wants_save: bool) -> bool:
        return membership.count.is_save_due(step, wants_save)

    def first_checkpoint(self) -> dict[str, Any] | None:
        """A periodic save also answers a request that came during it. All have heard of that by now."""
        membership = self._membership
        if membership:
            membership.count.saved_for = membership.network.status.saves
        return super().first_checkpoint()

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
        """Return the batches of all learners since the last call. Unlike steps, they tell two checkpoints apart."""
        before = self._counted
        self._counted = self._leader.call(lambda membership: sum(membership.count.by_place))
        return self._counted - before

    def start_from_own(self) -> None:
        super().start_from_own()
        self._counted = 0

    def end_step(self) -> None:
        super().end_step()
        self.progress.began_at = self._began_at
        for each in schedulers_among(self.registered):
            correction = self._schedules.setdefault(id(each), SchedulerCorrection(each))
            correction.note_step(self.algorithm.step - self._began_at)
        if self._shares:
            self._shares.check()

    # Weights that have not followed the others, as in a long first step or evaluation, are outdated (see `PairLinks`)

    @property
    def _exchange(self) -> ElasticPairs:
        return cast(ElasticPairs, self.algorithm.exchange)

    def _note_entered(self) -> None:
        super()._note_entered()
        self._exchange.note_current()

    def _choose_repair(self, membership: Membership, have_loaded: list[bool]) -> Repair | None:
        if membership.network.status.stage == Stage.TRAINING:
            self._exchange.judge_absence()  # before this step jumps to the job's
        return super()._choose_repair(membership, have_loaded)

    def _keep_own_weights(self) -> None:
        super()._keep_own_weights()
        self._exchange.note_current()
        self._count_batches(0)  # a new run counts from 0

    def load_weights(self, state: dict[str, Any]) -> None:
        self._exchange.restart(self._exchange.step)
        super().load_weights(state)
        self._exchange.note_current()

    @contextmanager
    def _averaged(self, others: tuple[mean.Weights, ...]) -> Iterator[None]:
        """An outdated learner gets no weights from others that wait for it here. It keeps their mean instead."""
        with self.everyone.inside("averaged()"):
            state = self._leader.call(lambda membership: membership.network.status.weights)
        keeps_mean = state == WeightState.OUTDATED and schedule_free.is_training(self.algorithm.optimizer) is None
        with mean.averaged(self.participant, others, keeps_mean):
            is_good = self._leader.call(self._judge_mean)
            if keeps_mean and is_good:
                self._accept_weights()
                self._exchange.note_current()
            yield

    def _judge_mean(self, membership: Membership) -> bool:
        """Return whether the mean is one of good weights. This learner's may have become outdated while it waited."""
        if membership.averaged_with == [membership.place]:
            self._exchange.judge_reunion()
            membership.lifecycle.has_good_mean &= membership.network.status.has_good_weights
        return membership.lifecycle.has_good_mean

    # Joining

    def _is_behind(self, membership: Membership) -> bool:
        """Return whether this learner has to catch up after it has reconnected.

        If it has stood still, one learner far ahead is enough: those that hang would hold back the median of the steps.
        But no mean waits for a learner that catches up. So if those ahead lack the quorum, it only needs their weights.
        """
        network = membership.network
        with network.changed:
            has_missed_steps = network.has_reunited and network.has_missed_steps()
            if super()._is_behind(membership):
                return True
            if has_missed_steps and len(network.found_ahead) < network.options.quorum:
                membership.health.note_outdated(self.algorithm.step)
                return False
            return has_missed_steps

    def _has_trained_apart(self) -> bool:
        """Return True after a network partition, and False if this learner is new, or has stood still in it."""
        has_trained = self._leader.call(lambda membership: membership.network.has_trained_apart(self.algorithm.step))
        return has_trained and self._leader.stage == Stage.TRAINING

    def state_part(self, part: str, is_reduced: bool) -> dict[str, Any]:
        state = super().state_part(part, is_reduced) | {"counted": self._counted}
        state["grids"] = self._exchange.grids() if part == WHOLE else {}
        membership = self._membership
        if membership:
            state |= {"counts": membership.network.status.batches, "saved_for": membership.count.saved_for}
        return state

    def load_part(self, state: dict[str, Any], keeps_exchanges: bool = False) -> None:
        with self._exchange.continuing() if keeps_exchanges else nullcontext():
            super().load_part(state)
        if "optimizer" in state:
            self._exchange.note_current()
            self._exchange.coding.urgent_passes = URGENT_PASSES if state["step"] else 0
        self._exchange.load_grids(state["grids"])
        self._counted = state["counted"]
        membership = self._membership
        if membership:
            membership.count.hear(state["counts"], state["step"])
            membership.count.saved_for = state["saved_for"]


class BatchShareCheck:
    """Warns once about each learner that trains on far fewer batches than the others."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._warn_once = Once(log.warning)
        self._watched: tuple[dict[int, Peer], int] | None = None  # the other learners, and the origin of the counts

    def check(self) -> None:
        membership = self._membership
        counts = self._membership.count.by_place
        training = membership.network.training()
        if self._watched != (training, membership.count.origin):
            self._watched = (training, membership.count.origin)
            self._before = counts
            self._since = time.monotonic()
        batches = {place: counts[place] - self._before[place] for place in (membership.place, *training)}
        total = sum(batches.values())
        is_early = time.monotonic() < self._since + WATCHED_SECONDS
        if is_early or total < WATCHED_STEPS * len(batches) or not membership.should_log:
            return
        for place in batches:
            if batches[place] < MIN_SHARE * total / len(batches):
                self._warn_once(
                    "learner %d has trained on %.0f %% of the batches instead of %.0f %%. If it has its own part of "
                    "the data, the model hardly learns that part. Let every learner draw from all data (with a "
                    "DistributedSampler, shuffle and call set_epoch), or do not pass asynchronous=True",
                    place,
                    100 * batches[place] / total,
                    100 / len(batches),
                    extra={"event": "few batches"},
                    subject=place,
                )
