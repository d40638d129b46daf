"""Average values for logging without waiting: each learner announces its latest values now and then."""

import time

from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.script.observer import StepObserver

INTERVAL = 0.5  # seconds between two announcements of a name
MESSAGE = {"name": str, "value": float}


class LatestMeans(StepObserver):
    """See `DecentralizedOptimizer.latest_mean`. Creating and closing one is collective."""

    def __init__(self, algorithm: Adaptable) -> None:
        self._algorithm = algorithm
        self._open()

    def _open(self) -> None:
        self._learners = self._algorithm.replica.counterparts
        self._mailbox = self._learners.mailbox("latest", MESSAGE)
        self._values: dict[tuple[str, int], float] = {}  # by name and learner
        self._announced_at: dict[str, float] = {}

    def mean(self, name: str, value: float) -> float:
        others = [rank for rank in self._learners.training() if rank != self._learners.rank]
        if name not in self._announced_at or time.monotonic() >= self._announced_at[name] + INTERVAL:
            self._announced_at[name] = time.monotonic()
            self._mailbox.announce({"name": name, "value": value}, others)
        for rank, message in iter(self._mailbox.receive, None):
            self._values[message["name"], rank] = message["value"]
        values = [value, *(self._values[name, rank] for rank in others if (name, rank) in self._values)]
        return sum(values) / len(values)

    def note_new_options(self) -> None:
        if self._algorithm.replica.counterparts is not self._learners:
            self.close()
            self._open()

    def close(self) -> None:
        self._mailbox.close()
