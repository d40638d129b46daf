"""The values that the search tries, called the rungs of a ladder.

From rung to rung the learning rate or batch grows, or the warm-up shrinks, by the same factor. Rung 0 is the recipe's.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from horovod_dpsgd.report.runs import Run

MAX_WARMUP = 2 / 3  # of the steps of a run


class Rung(NamedTuple):
    """A peak learning rate, a global batch size, or a number of warm-up steps, and the arguments that set it."""

    value: float
    argv: tuple[str, ...]


class Baseline:
    """The settings of the user's training, read from a short run of it."""

    def __init__(self, pilot: Run) -> None:
        self.config: dict[str, Any] = pilot.result["config"]
        self.learners: int = pilot.result["learners"]
        self.lr, self.batch = self.config["lr"], self.config["batch_size"]
        steps_per_epoch = round(pilot.result["steps"] / pilot.result["epochs"])
        self.samples: int = steps_per_epoch * self.batch  # of an epoch, in whole batches
        self.warmup = self.warmup_at(self.batch)

    def warmup_at(self, batch: int) -> int:
        """Return the number of warm-up steps with this global batch size."""
        return self.config["warmup"] or round(self.config["warmup_epochs"] * (self.samples // batch))


def ladder(over: str, base: Baseline, steps: int, factor: float, rungs: int) -> dict[int, Rung]:
    """Return the rungs by number: up to `rungs` on each side of 0, each `factor` times harder than the one before.

    over: "lr", "batch" (the rate grows with the batch, Goyal et al. 2017, Section 2.1) or "warmup".

    The ladder ends early if a batch would exceed the training set, or have fewer than two samples per learner
    (BatchNorm), if there is no warm-up left, and if the warm-up would exceed 2/3 of `steps`.
    """
    make = MAKERS[over]
    middle = make(base, 1, steps)
    assert middle is not None
    by_number = {0: middle}
    for side in (1, -1):
        number = 0
        for exponent in range(1, rungs + 1):
            rung = make(base, factor ** (side * exponent), steps)
            if rung is None:
                break
            if rung.value != by_number[number].value:  # small integers may be rounded to the same value
                number += side
                by_number[number] = rung
    return by_number


def _rate(base: Baseline, harder: float, _steps: int) -> Rung:
    lr = float(f"{base.lr * harder:.4g}")
    return Rung(lr, _lr_arguments(base, lr))


def _batch(base: Baseline, harder: float, steps: int) -> Rung | None:
    unit = base.learners * base.config["accumulate"]
    batch = round(base.batch * harder / unit) * unit
    argv = ("--batch-size", str(batch), *_lr_arguments(base, base.lr * batch / base.batch))
    fits = 2 * unit <= batch <= base.samples and base.warmup_at(batch) <= MAX_WARMUP * steps
    return Rung(batch, argv) if harder == 1 or fits else None


def _warmup(base: Baseline, harder: float, steps: int) -> Rung | None:
    warmup = max(1, round(max(1, base.warmup) / harder))  # a warm-up of one step is none
    argv = ("--warmup", str(warmup))
    return Rung(warmup, argv) if harder == 1 or warmup <= MAX_WARMUP * steps else None


def _lr_arguments(base: Baseline, lr: float) -> tuple[str, ...]:
    return ("--lr", f"{lr:.6g}", "--set", f"warmup_from={min(lr, base.config['warmup_from']):.6g}")


MAKERS: dict[str, Callable[[Baseline, float, int], Rung | None]] = {"lr": _rate, "batch": _batch, "warmup": _warmup}
