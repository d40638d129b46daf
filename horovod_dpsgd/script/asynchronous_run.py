"""A learner's part in an asynchronous elastic job: its schedulers and its means follow the step of the job."""

from __future__ import annotations

from horovod_dpsgd.algorithms.elastic_adpsgd import ElasticADPSGD
from horovod_dpsgd.job.elastic.swap import MEAN
from horovod_dpsgd.script.elastic_run import ElasticRun
from horovod_dpsgd.script.participant import Participant
from horovod_dpsgd.script.schedules import Schedule, schedulers_among


class AsynchronousRun(ElasticRun):
    algorithm: ElasticADPSGD

    def __init__(self, participant: Participant) -> None:
        super().__init__(participant)
        self._membership.mean_turn = self._mean_turn
        self._schedules: dict[int, Schedule] = {}  # by the id of the scheduler
        self._began_at = 0

    def stop_at(self, step: int) -> None:
        self.algorithm.stops |= {step}

    def prepare_step(self) -> bool:
        step = self.algorithm.step
        for schedule in self._schedules.values():
            schedule.correct(is_at_stop=step in self.algorithm.stops)
        keeps_weights = super().prepare_step()
        self._began_at = self.algorithm.step
        if self._began_at != step:  # it has caught up: the schedulers are another learner's, and the stops outdated
            self._schedules.clear()
            self.stop_at(self._began_at + 1)
        return keeps_weights

    def _batches_of_step(self) -> int:
        return self.algorithm.learners.size

    def end_step(self) -> None:
        super().end_step()
        for each in schedulers_among(self.registered):
            self._schedules.setdefault(id(each), Schedule(each)).note_step(self.algorithm.step - self._began_at)

    def _mean_turn(self, _step: int) -> int:
        """Return the turn of the next means. Learners reach them at different steps, so their meetings are numbered.

        A learner leaves a meeting out if it trains on although it has passed the step at which others wait.
        """
        turn, own = 0, self._network.status
        for status in (own, *(peer.status for peer in self._network.training().values())):
            last, calls, *_ = status.sent.get(MEAN, [0, 0])
            is_over = status is own or status.step < self.algorithm.step
            turn = max(turn, last + (calls > 0 and is_over))
        return turn
