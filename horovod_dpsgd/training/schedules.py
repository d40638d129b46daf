"""Learning rate schedules: functions of the step, t = 0, 1, 2, ..."""

import math
from collections.abc import Callable, Sequence

Schedule = Callable[[int], float]


def constant(lr: float) -> Schedule:
    return lambda step: lr


def linear(start: float, end: float, steps: int) -> Schedule:
    """Go from `start` at step 0 to `end` at step `steps` - 1, and stay there."""
    return lambda step: start + (end - start) * min(1.0, step / max(1, steps - 1))


def step_decay(lr: float, milestones: Sequence[int], gamma: float = 0.1) -> Schedule:
    """Start at `lr`, and multiply by `gamma` at each of the steps in `milestones`."""
    return lambda step: lr * gamma ** sum(step >= milestone for milestone in milestones)


def exponential_decay(lr: float, start: int, every: int, gamma: float = math.sqrt(0.5)) -> Schedule:
    """Keep `lr` before step `start`, then multiply by `gamma` every `every` steps, for the first time at `start`.

    With gamma = 1/sqrt(2), and `every` an epoch, this is the annealing of the paper's speech tasks (Section 4.2).
    """
    return lambda step: lr if step < start else lr * gamma ** ((step - start) // every + 1)


def cosine_decay(lr: float, start: int, end: int) -> Schedule:
    """Keep `lr` until step `start`, then follow half a cosine down to 0 at step `end`."""

    def rate(step: int) -> float:
        progress = min(max(step - start, 0) / max(end - start, 1), 1.0)
        return lr * 0.5 * (1 + math.cos(math.pi * progress))

    return rate


def linear_warmup(schedule: Schedule, steps: int, start_lr: float = 0.0) -> Schedule:
    """Raise the rate linearly from `start_lr` to the schedule's in the first `steps` steps (Goyal et al. 2017).

    Step 0 is already one increment above `start_lr`, and step `steps` - 1 has the full rate. `steps` = 0: no warm-up.
    """
    peak = schedule(max(steps - 1, 0))

    def rate(step: int) -> float:
        if step >= steps:
            return schedule(step)
        return start_lr + (peak - start_lr) * (step + 1) / steps

    return rate
