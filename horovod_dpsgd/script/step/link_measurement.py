"""Replace `compression="auto"` of a synchronous script by the number that fits its link, after its first steps."""

from collections.abc import Callable
from typing import cast

from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.algorithms.traffic import auto_topology, link_choice, link_fit
from horovod_dpsgd.pytorch.devices import time_when_idle
from horovod_dpsgd.script.choice import Choice, Options
from horovod_dpsgd.script.observer import StepObserver
from horovod_dpsgd.topology import Hierarchical

TIMED_STEPS = 3  # after the first, which compiles, allocates and chooses kernels


class LinkMeasurement(StepObserver):
    """Times the script between two steps, in which it waits for no partner.

    Args:
        take_options: Lets all learners continue with other options.
    """

    def __init__(self, algorithm: Adaptable, choice: Choice, take_options: Callable[[Options], None]) -> None:
        self._algorithm = cast(DPSGD, algorithm)
        self._choice = choice
        self._take_options = take_options
        self._stepped_at: float | None = None
        self._seconds: list[float] = []

    def begin_step(self) -> None:
        if self._choice.must_measure and self._stepped_at is not None:
            self._seconds.append(self._now() - self._stepped_at)

    def end_step(self) -> None:
        if not self._choice.must_measure:
            return
        algorithm = self._algorithm
        has_mixed = algorithm.topology.exchange(algorithm.step - 1) is not None  # so no message is on its way
        if has_mixed and len(self._seconds) >= TIMED_STEPS:
            self._take_options(self._fitting_options())
        self._stepped_at = self._now()

    def _fitting_options(self) -> Options:
        algorithm = self._algorithm
        job = self._choice.job
        options = self._choice.current
        if job.nodes == 1 or algorithm.counterparts.size == 1:
            return options._replace(compression="none")

        seconds = max(job.gather(min(self._seconds)))
        mildest = auto_topology.QUARTER if options.topology == Hierarchical.name else link_fit.LADDER[0]
        return options._replace(compression=link_choice.best_fit(algorithm, job, seconds, mildest).compression)

    def _now(self) -> float:
        return time_when_idle(self._algorithm.parameters.device)
