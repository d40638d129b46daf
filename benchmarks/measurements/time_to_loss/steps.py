"""Find how many steps each method needs for the loss of synchronous SGD, with simulated learners.

The model is the Llama of `step_quality`. Every run has a complete learning rate schedule, so a method's steps cannot be
read off one curve. They are interpolated between runs of different lengths.
"""

import math
from dataclasses import replace
from typing import NamedTuple

from benchmarks.measurements.step_quality.training import RunSettings
from benchmarks.measurements.step_quality.tuning import Loss, descend
from horovod_dpsgd.errors import UserError

# Once it is tuned, its loss is the target
BASELINE = RunSettings("ddp", learners=1, width=32, batch=128, steps=400, seed=0, lr=0.016, beta_2=0.95)
GRIDS = {"lr": (0.004, 0.008, 0.016, 0.032, 0.064), "beta_2": (0.95, 0.99)}
BETA_1_GRID = {"beta_1": (0.8, 0.9)}  # for the methods. The target keeps the usual 0.9
LENGTH_RATIO = 1.3  # of two neighbouring runs. The losses of closer ones would differ mostly by chance
MAX_LENGTHS = 5


class Steps(NamedTuple):
    """What a method needs to reach the target.

    Attributes:
        run: Its tuned settings, with the length that reaches the target with seed 0.
        slope: The change of the loss with the logarithm of the steps, near the target.
    """

    run: RunSettings
    slope: float

    def by_seed(self, seeds: int, loss: Loss) -> list[float]:
        """Train with each seed, and correct the length by how far the run has missed the baseline of that seed.

        Seed 0 is left out, because tuning has picked its luckiest run.
        """
        baseline = descend(BASELINE, GRIDS, loss)
        counts = []
        for seed in range(1, seeds + 1):
            excess = loss(replace(self.run, seed=seed)) - loss(replace(baseline, seed=seed))
            counts.append(self.run.steps * math.exp(-excess / self.slope))
        return counts


def search(guess: RunSettings, loss: Loss) -> Steps:
    """Tune a method, and then vary its length until two runs end on either side of the target.

    Raises:
        UserError: If no length near the guess reaches the target.
    """
    target = loss(descend(BASELINE, GRIDS, loss))
    run = descend(guess, {**GRIDS, **BETA_1_GRID}, loss)
    is_too_short = loss(run) > target
    ratio = LENGTH_RATIO if is_too_short else 1 / LENGTH_RATIO
    for _ in range(MAX_LENGTHS):
        neighbour = replace(run, steps=round(run.steps * ratio))
        if (loss(neighbour) > target) != is_too_short:
            slope = (loss(neighbour) - loss(run)) / math.log(neighbour.steps / run.steps)
            steps = run.steps * math.exp((target - loss(run)) / slope)
            return Steps(replace(run, steps=round(steps)), slope)
        run = neighbour
    raise UserError(f"no run of {guess.steps} to {run.steps} steps ends at a loss of {target}: {run}")


def multiple_of_steps(loss: float, baseline: float, shorter: float, length_ratio: float) -> float:
    """Return a run's steps over those in which SSGD reaches its `loss`, which falls with the logarithm of the steps.

    Args:
        baseline: SSGD's loss after as many steps.
        shorter: Its loss after a run that is shorter by `length_ratio`.
    """
    return math.pow(length_ratio, (loss - baseline) / (shorter - baseline))
