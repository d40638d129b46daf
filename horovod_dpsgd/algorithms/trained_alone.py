"""Protect a model that one learner has trained alone from the arrival of a partner.

Alone, a learner is plain SGD. That is stable up to a curvature h of 2/alpha, and training moves towards this limit
(Cohen et al. 2021, arXiv 2103.00065). But a step of eq. 2 multiplies the difference between two partners by -alpha h,
so they drift apart beyond 1/alpha. Learners that have always trained together stay below that limit by themselves.

An average after the update has the limit 2/alpha. So a run that has trained alone keeps that order to its end: the
curvature need not fall again. Partners need not change the order at the same step. They exchange what they have
published, which keeps their mean, and a pair is stable if one of the two averages after its update.
"""

import logging
from typing import Any

from horovod_dpsgd.system.once import Once

log = logging.getLogger(__name__)

MIN_STEPS = 10  # fewer hardly change the curvature, and occur when learners start or stop one after the other
KEY = "steps_alone"


class TrainedAlone:
    """Counts the steps of a run that had a single learner, also across resumes and handovers.

    Args:
        can_reorder: Whether an average after the update helps. It does not if the average arrives a step or more later.
    """

    def __init__(self, can_reorder: bool) -> None:
        self.steps = 0
        self._can_reorder = can_reorder
        self._warn_once = Once(log.warning)

    @property
    def needs_update_first(self) -> bool:
        return self._can_reorder and self.steps >= MIN_STEPS

    def note_step(self, learners: int, may_warn: bool) -> None:
        """Count a step, and warn once when a learner that has trained alone gets partners. Call it between steps.

        Args:
            learners: How many learners are training.
            may_warn: Whether this rank logs the warning.
        """
        if learners == 1:
            self.steps += 1
            return
        if self.steps < MIN_STEPS or not may_warn:
            return
        if self._can_reorder:
            remedy = "So they now average after the update, as with mix_after_update, and wait for each exchange"
        else:
            remedy = "If the loss rises now, halve the learning rate, or use neither asynchronous nor mixing_delay"
        self._warn_once(
            "one learner has trained alone for %d steps, and may have reached weights at which several learners that "
            "average before their update drift apart. %s",
            self.steps,
            remedy,
        )

    def state_dict(self) -> dict[str, int]:
        return {KEY: self.steps} if self.steps else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the count, unless it is lower: after a network partition, either side may have been alone."""
        self.steps = max(self.steps, state.get(KEY, 0))
