"""Detect that a run has diverged, so that it ends early, with this as its result and its exit status.

A run has diverged if its training loss or final held-out loss is not finite, or if the loss fell and then stays at
chance (ln K, unless the task says otherwise). A run whose loss never fell may only be slow. It continues, and has
diverged if it ends at chance. The median of the last steps decides, because single batches scatter around a limit.
"""

import math
import statistics
from collections import deque
from typing import Any

AT_CHANCE = 0.98  # a loss above this fraction of the loss at chance counts as chance
PATIENCE = 0.2  # of the run's steps spent at chance, after warm-up, count as divergence,
MIN_PATIENCE = 100  # but at least this many steps
WINDOW = 20  # steps, over which the median is taken


class DivergenceWatch:
    """Watches the mean training loss of every step. All learners see the same losses, so their decisions agree."""

    def __init__(self, chance_loss: float, warmup: int, total_steps: int) -> None:
        self.limit = AT_CHANCE * chance_loss if chance_loss else math.inf
        self.warmup = warmup
        self.patience = max(MIN_PATIENCE, round(PATIENCE * total_steps))
        self.at_step: int | None = None
        self._chance_since: int | None = None
        self._left_chance = False
        self._last: deque[float] = deque(maxlen=WINDOW)

    @property
    def diverged(self) -> bool:
        return self.at_step is not None

    def state_dict(self) -> dict[str, Any]:
        return {
            "at_step": self.at_step,
            "chance_since": self._chance_since,
            "left_chance": self._left_chance,
            "last": list(self._last),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.at_step = state["at_step"]
        self._chance_since = state["chance_since"]
        self._left_chance = state["left_chance"]
        self._last = deque(state["last"], WINDOW)

    def end(self, steps: int, heldout_loss: float) -> None:
        """Note the end of the run: it has diverged if it was at chance for the last MIN_PATIENCE steps."""
        if self._chance_since is not None and steps - self._chance_since >= MIN_PATIENCE and not self.diverged:
            self.at_step = self._chance_since
        if not (math.isfinite(heldout_loss) or self.diverged):  # no training loss shows what the last update did
            self.at_step = steps

    def see(self, first_step: int, losses: list[float]) -> None:
        """Add the losses from `first_step` on. Sets `at_step` to the step at which the run diverged."""
        for step, loss in enumerate(losses, first_step):
            if self.diverged:
                return
            self._last.append(loss)
            if not math.isfinite(loss):
                self.at_step = step
                continue
            below = statistics.median(self._last) < self.limit
            if below or step < self.warmup:
                self._chance_since = None
                self._left_chance |= below
            elif self._chance_since is None:
                self._chance_since = step
            elif self._left_chance and step - self._chance_since >= self.patience:
                self.at_step = self._chance_since
