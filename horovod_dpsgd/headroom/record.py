"""The losses, rates and times of a trial's steps, which its learners report to `headroom`."""

import json
import sys
import time
from collections.abc import Iterable
from itertools import pairwise
from statistics import median
from typing import Any

from torch import Tensor

from horovod_dpsgd.headroom.spec import TrialSpec
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.system.files import json_numbers

UNTIMED_FRACTION = 0.2  # the first steps are not timed, while caches and DDP's buckets warm up
MAX_STEP_RATIO = 10.0  # to the median. Longer steps include an evaluation or a checkpoint, and are not timed


class Record:
    learners: Learners  # from the beginning of the trial on

    def __init__(self, spec: TrialSpec) -> None:
        self._spec = spec
        self.facts = {"joins": False}
        self.losses: list[Tensor | None] = []  # reading a number would wait for the GPU in every step
        self.rates: list[float] = []  # the script's own
        self._ends: list[float] = []

    @property
    def is_complete(self) -> bool:
        return len(self.losses) >= self._spec.steps

    def add(self, loss: Tensor | None, **facts: bool) -> None:
        self.losses.append(loss)
        self.facts |= facts
        self._ends.append(time.perf_counter())

    def end_if_complete(self) -> None:
        """Report the means over all learners, and end the script. Collective."""
        if not self.is_complete:
            return
        steps = [after - before for before, after in pairwise(self._ends[int(UNTIMED_FRACTION * len(self._ends)) :])]
        longest = MAX_STEP_RATIO * median(steps or [0])
        with self.learners.inside("step()"):
            everyone = self.learners.gather(self._own() | {"step_seconds": _mean(s for s in steps if s <= longest)})
            record = max(everyone, key=lambda each: len(each["rates"])) | {
                "losses": [_mean(values) for values in zip(*(each["losses"] for each in everyone), strict=True)],
                "joins": any(each["joins"] for each in everyone),
                "step_seconds": _mean(each["step_seconds"] for each in everyone),
            }
            self._spec.report("record", json.dumps(json_numbers(record)))
            self.learners.barrier()  # a launcher may end all learners as soon as one has left
        sys.exit(0)

    def report_own(self) -> None:
        """Report this learner's part of a run that has ended too early."""
        if self._ends and not self.is_complete:
            self._spec.report(f"record-{self.learners.rank}", json.dumps(json_numbers(self._own())))

    def _own(self) -> dict[str, Any]:
        losses = [None if loss is None else float(loss) for loss in self.losses[: self._spec.steps]]
        return {**self.facts, "learners": self.learners.size, "losses": losses, "rates": self.rates}


def _mean(values: Iterable[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return sum(known) / len(known) if known else None
