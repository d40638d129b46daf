"""Choose the learning rates, batch sizes or warm-ups that the search tries: the rungs of a ladder.

From rung to rung the learning rate or batch grows, or the warm-up shrinks, by the same factor. Rung 0 is the recipe's.
"""

from typing import Any, NamedTuple

from horovod_dpsgd.report.runs import Run

MAX_WARMUP = 2 / 3  # of the steps of a run


class Rung(NamedTuple):
    """A peak learning rate, a global batch size, or a number of warm-up steps, and the arguments that set it."""

    value: float
    argv: tuple[str, ...]
    fits: bool = True  # whether a short run can try it


class Baseline:
    """The settings of the user's training, read from a short run of it."""

    def __init__(self, pilot: Run) -> None:
        self.config: dict[str, Any] = pilot.result["config"]
        self.ranks = pilot.ranks
        self.lr = self.config["lr"]
        self.batch = self.config["batch_size"]
        steps_per_epoch = round(pilot.result["steps"] / pilot.result["epochs"])
        self.samples: int = steps_per_epoch * self.batch  # of an epoch, in whole batches
        self.warmup = self.warmup_at(self.batch)

    def warmup_at(self, batch: int) -> int:
        """Return the number of warm-up steps with this global batch size."""
        return self.config["warmup"] or round(self.config["warmup_epochs"] * (self.samples // batch))


def ladder(over: str, base: Baseline, steps: int, factor: float, rungs: int) -> dict[int, Rung]:
    """Return the rungs by number: up to `rungs` on each side of 0, each `factor` times harder than the one before.

    The ladder ends early if a batch would exceed the training set, or have fewer than two samples per learner
    (BatchNorm), if there is no warm-up left, and if the warm-up would exceed 2/3 of `steps`.

    Args:
        over: "lr", "batch" (the rate grows with the batch, Goyal et al. 2017, Section 2.1) or "warmup".
    """
    by_number = {0: _rung(over, base, 1, steps)}
    for side in (1, -1):
        number = 0
        for exponent in range(1, rungs + 1):
            rung = _rung(over, base, factor ** (side * exponent), steps)
            if not rung.fits:
                break
            if rung.value != by_number[number].value:  # small integers may be rounded to the same value
                number += side
                by_number[number] = rung
    return by_number


def _rung(over: str, base: Baseline, harder: float, steps: int) -> Rung:
    if over == "lr":
        lr = float(f"{base.lr * harder:.4g}")
        return Rung(lr, _lr_arguments(base, lr))
    if over == "warmup":
        warmup = max(1, round(max(1, base.warmup) / harder))  # a warm-up of one step is none
        return Rung(warmup, ("--warmup", str(warmup)), fits=warmup <= MAX_WARMUP * steps)
    unit = base.ranks * base.config["accumulate"]
    batch = round(base.batch * harder / unit) * unit
    argv = ("--batch-size", str(batch), *_lr_arguments(base, base.lr * batch / base.batch))
    return Rung(batch, argv, fits=2 * unit <= batch <= base.samples and base.warmup_at(batch) <= MAX_WARMUP * steps)


def _lr_arguments(base: Baseline, lr: float) -> tuple[str, ...]:
    return ("--lr", f"{lr:.6g}", "--set", f"warmup_from={min(lr, base.config['warmup_from']):.6g}")
