"""Decide whether a short run is stable.

The end loss of a run is the median of the logged training losses over the last fifth of its steps. So single spikes
from which the run recovers do not count. It is infinite if `result.json` says that the run diverged, or if the median
or the held-out loss at w_a is not finite. A run is stable if

1. its end loss is below 0.98 of the loss at chance (`divergence.AT_CHANCE`): it has learned something; and
2. it has learned (chance - end loss) at least half as much as the median run at the best rung that is not harder, with
   the same algorithm. The median is used because the best of many short runs improves with their number alone.

For a script without a recipe the loss at chance is unknown, and the loss of the first step takes its place. Its run has
learned something if the end loss is below half of the first loss. It has also learned something if the end loss is 2 %
below both the first loss and the median over the second fifth of the steps. Runs of both algorithms count in rule 2.

So a small rate that learns slowly is stable, and a large rate that learns less than a smaller one is not. Held-out
losses are reported, but only have to be finite, since BatchNorm statistics lag behind weights that change fast.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from typing import TYPE_CHECKING

import numpy as np

from horovod_dpsgd.training.divergence import AT_CHANCE

if TYPE_CHECKING:
    from horovod_dpsgd.report.runs import Run  # needs the `train` extra, which user scripts do not require

LAST = 0.2  # the fraction of steps whose losses count
LEARNED = 0.5  # the fraction of what the best rung's median run has learned


@dataclass(frozen=True)
class Outcome:
    """What a run has shown.

    Attributes:
        losses: The training losses, as means over the learners.
        has_learned: Whether rule 1 holds.
        step_seconds: None if the run was not timed.
        gave_up: The last line of a script that stopped too early.
    """

    losses: Sequence[float]
    chance_loss: float
    end_loss: float
    has_learned: bool
    heldout_loss: float = math.nan
    step_seconds: float | None = None
    gave_up: str | None = None


def of_recipe(run: Run) -> Outcome:
    steps, losses = run.curve("train_loss")
    is_lost = run.result["diverged"] or not math.isfinite(run.heldout_loss)
    end = math.inf if is_lost else _median(losses[steps > (1 - LAST) * run.result["steps"]].tolist())
    chance = run.result["chance_loss"] or float(losses[0])  # a regression has no chance level
    return Outcome(losses.tolist(), chance, end, end < AT_CHANCE * chance, run.heldout_loss)


def of_script(logged: Sequence[float | None], step_seconds: float | None = None, gave_up: str | None = None) -> Outcome:
    losses = [math.nan if loss is None else loss for loss in logged]
    first = losses[0]
    early = _median(losses, LAST, 2 * LAST)
    end = math.inf if gave_up else _median(losses, 1 - LAST)
    has_learned = first - end > 0.5 * abs(first) or min(first, early) - end > (1 - AT_CHANCE) * abs(end)
    return Outcome(losses, first, end, has_learned, step_seconds=step_seconds, gave_up=gave_up)


def is_stable(run: Outcome, rung: int, *others: Mapping[int, Mapping[int, Outcome]]) -> bool:
    """Return whether a run fulfils both rules.

    Args:
        others: For each algorithm that counts, its runs by rung and seed.
    """
    easier = [runs.values() for by_rung in others for at, runs in by_rung.items() if at <= rung]
    best = min((median(other.end_loss for other in runs) for runs in easier), default=run.end_loss)
    return run.has_learned and run.chance_loss - run.end_loss >= LEARNED * (run.chance_loss - best)


def _median(losses: Sequence[float], begin: float = 0, end: float = 1) -> float:
    """Return the median of the losses between two fractions of a run; infinity if it is not finite."""
    part = losses[int(begin * len(losses)) : max(1, round(end * len(losses)))]
    middle = float(np.median(part)) if part else math.inf
    return middle if math.isfinite(middle) else math.inf
