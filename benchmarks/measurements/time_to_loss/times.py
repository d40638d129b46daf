"""Turn steps into times, with measured or calculated step times.

The unit of time is the computation of one step with the baseline's batch. A link is described by its `slowness`: the
time in which it carries one model in float32.
"""

from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.measurements.between_hosts.step_time import LAYERS, WIDTH
from benchmarks.measurements.harness import store
from horovod_dpsgd.errors import UserError

HOSTS = 2
MODEL_KILOBITS = 32 * LAYERS * (WIDTH + 1) * WIDTH / 1000  # of the model that `step_time` sends
FORWARD_SHARE = 1 / 3  # of the computation. An all-reduce can overlap only with the rest

StepTimes = dict[str, list[float]]  # of each turn, by the name that `step_time` has for a method


class Method(NamedTuple):
    """Horovod with fp16, or DPSGD with each host as one learner.

    Attributes:
        steps: The steps to the target for each seed, as multiples of the baseline's.
        batch: The global batch, as a multiple of the baseline's.
        compression: DPSGD's compression, or None for Horovod.
    """

    steps: Sequence[float]
    batch: int = 1
    compression: float | None = None

    @property
    def name(self) -> str:
        if self.compression:
            return f"host-{self.compression:g}"
        return f"horovod-fp16-x{self.batch}"

    def calculated_step(self, slowness: float, overhead: float) -> float:
        """Return the time of a step. Only DPSGD is charged the `overhead` of averaging and updating on a host."""
        if self.compression:
            return max(self.batch, slowness / self.compression) + overhead
        models_sent = (HOSTS - 1) / HOSTS  # a ring all-reduce sends twice that, and fp16 halves it
        forward = FORWARD_SHARE * self.batch
        return forward + max(self.batch - forward, slowness * models_sent)


class Timed(NamedTuple):
    """A method on one link."""

    method: Method
    step: float
    is_measured: bool

    @property
    def times(self) -> list[float]:
        """The time to the target for each seed, as a multiple of the baseline's without any communication."""
        return [steps * self.step for steps in self.method.steps]


def fastest(methods: Sequence[Method], slowness: float, overhead: float, measured: StepTimes) -> Timed:
    """Return the method that reaches the target first. One without a measured step gets a calculated one."""
    candidates = []
    for method in methods:
        if method.name in measured:
            candidates.append(Timed(method, median(measured[method.name]), is_measured=True))
        else:
            candidates.append(Timed(method, method.calculated_step(slowness, overhead), is_measured=False))
    return min(candidates, key=lambda candidate: median(candidate.times))


def read_step_times(path: Path) -> dict[float, StepTimes]:
    """Return the output of `step_time` by the slowness of the link. Raises UserError unless links are in kbit."""
    by_slowness: dict[float, StepTimes] = {}
    for line in store.read(path):
        rate = line["link"].removesuffix("kbit")
        if not rate.isdigit():
            raise UserError(f"{path} has the link {line['link']!r}: give step_time a rate such as --link 2800kbit")
        computation = line["computation"]
        slowness = float(f"{MODEL_KILOBITS / int(rate) / computation:.2g}")
        turns = by_slowness.setdefault(slowness, {}).setdefault(line["method"], [])
        turns.extend(turn["seconds"] / computation for turn in line["turns"])
    return by_slowness
