"""Record which learners have trained in an elastic job, and on how many samples."""

import time
from typing import Any

from horovod_dpsgd.job.elastic.learners import ElasticLearners
from horovod_dpsgd.job.elastic.membership import Membership

UNKNOWN = "unknown"  # the host of a place that no learner has taken


class Attendance:
    """Counts each step with the learners that this one sees training, so a death or a join may be off by a step.

    Attributes:
        samples: Those that the job has trained on. In a synchronous job nobody takes a missing learner's part of a
            batch. In an asynchronous one the others do, since its step counts their batches.
    """

    def __init__(self, learners: ElasticLearners, global_batch: int, is_asynchronous: bool) -> None:
        self._leader = learners.leader
        self._global_batch = global_batch
        self._is_asynchronous = is_asynchronous
        self._places = range(learners.leader.options.places)
        self._step = self.samples = 0
        self._hosts: dict[int, str] = {}  # by place, of the last learner that has trained there
        self._missed: dict[int, list[float]] = {}  # by place, the steps and the seconds
        self._present: list[int] = []
        self._counted_at = time.monotonic()

    def begin(self, step: int) -> None:
        """Call it before the first step. Steps of a checkpoint that has no attendance count as complete."""
        self.samples += (step - self._step) * self._global_batch
        self._step = step
        self._counted_at = time.monotonic()

    def count(self, step: int) -> None:
        """Call it after each step of this learner, with the step of the job. Collective among the learner's ranks."""
        if self._present != self._leader.training:
            self._present = self._leader.training
            self._hosts |= self._leader.call(_hosts_of_training)
        steps = step - self._step
        now = time.monotonic()
        parts = len(self._places if self._is_asynchronous else self._present)
        self.samples += steps * self._global_batch * parts // len(self._places)
        for place in self._places:
            if place not in self._present:
                missed_steps, seconds = self._missed.get(place, (0, 0.0))
                self._missed[place] = [missed_steps + steps, seconds + now - self._counted_at]
        self._step = step
        self._counted_at = now

    def result(self) -> dict[str, Any]:
        """Return the entries of a result that differ from those of a fixed group."""
        missing = [
            {"learner": place, "host": self._hosts.get(place), "steps": steps, "seconds": seconds}
            for place, (steps, seconds) in sorted(self._missed.items())
            if steps
        ]
        hosts = [self._hosts.get(place, UNKNOWN) for place in self._places for _ in range(self._leader.ranks.size)]
        learners = sum(place in self._hosts for place in self._places) or len(self._leader.training)
        return {"learners": learners, "missing": missing, "hosts": hosts}

    def state_dict(self) -> dict[str, Any]:
        return {"step": self._step, "samples": self.samples, "hosts": dict(self._hosts), "missed": dict(self._missed)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._step = state["step"]
        self.samples = state["samples"]
        self._hosts = dict(state["hosts"])
        self._missed = dict(state["missed"])
        self._present = []
        self._counted_at = time.monotonic()


def _hosts_of_training(membership: Membership) -> dict[int, str]:
    others = {place: peer.status.host for place, peer in membership.network.training().items()}
    return others | {membership.place: membership.network.status.host}
