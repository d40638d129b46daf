"""Choose each tensor's factor, and apply it to an optimizer's step."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from horovod_dpsgd.algorithms.base import copy_state
from horovod_dpsgd.algorithms.rescaling.groups import Group, SplitGroups
from horovod_dpsgd.algorithms.rescaling.optimizers import Rule, rules_of, would_gain
from horovod_dpsgd.algorithms.rescaling.signal import SignalShare
from horovod_dpsgd.pytorch import ddp
from horovod_dpsgd.pytorch.optimizers import inside_step_hooks

log = logging.getLogger(__name__)

FIRST, EVERY = 5, 10  # factors are renewed at updates 5, 15, 25, ..., since the host has to wait for a GPU to read them
LEVELS = 6  # factors are rounded to sqrt(n)^(k/6), since each value takes a parameter group, and so a kernel launch

Closure = Callable[[], Any]


class Rescaler:
    """Rescales the updates of `optimizer`. Raises ValueError if that cannot be done for this optimizer.

    learners: returns n, the number of learners whose noise averages out.
    is_enabled: whether to rescale at all.
    factors: the current factor of each parameter, in the order of the optimizer's groups.
    """

    _has_suggested = False  # in this process

    def __init__(
        self, optimizer: torch.optim.Optimizer, model: nn.Module, learners: Callable[[], float], is_enabled: bool = True
    ) -> None:
        self._optimizer, self._model, self._learners, self._is_enabled = optimizer, model, learners, is_enabled
        self._rules = rules_of(optimizer) if is_enabled else []
        self._signal = SignalShare()
        self._updates = 0
        self.factors: list[float] = []

    def suggest(self) -> None:
        """Log a hint, once per process, if this optimizer would gain by rescaling."""
        if self._learners() > 1 and would_gain(self._optimizer) and not Rescaler._has_suggested:
            Rescaler._has_suggested = True
            log.warning(
                "%s takes shorter steps than under DDP, because each rank normalizes its own, noisier gradient. Pass "
                "rescale_updates=True to correct this, or rescale_updates=False to hide this message",
                type(self._optimizer).__name__,
            )

    @contextmanager
    def applied(self, closure: Closure | None = None) -> Iterator[Closure | None]:
        """Rescale the optimizer's step inside the block. Yields the closure to pass to it, if one is given.

        The script's code never sees the changed groups: they exist only between its closure or step hooks.
        """
        optimizer = self._optimizer
        if self._is_enabled and len(optimizer.param_groups) != len(self._rules):
            self._rules = rules_of(optimizer)
        if all(rule is Rule.LINEAR for rule in self._rules):
            yield closure
            return
        split: SplitGroups | None = None
        has_gradients, is_observed = closure is None, False

        def begin() -> None:
            nonlocal split, is_observed
            if has_gradients and not is_observed:
                is_observed = True
                self.observe()
            if has_gradients and split is None:
                split = SplitGroups(optimizer, self.factors, [rule is Rule.DECOUPLED for rule in self._rules])

        def end() -> None:
            nonlocal split
            if split is not None:
                split.restore()
            split = None

        def evaluate() -> Any:
            nonlocal has_gradients
            end()
            loss, has_gradients = closure and closure(), True
            begin()
            return loss

        try:
            with inside_step_hooks(optimizer, begin, end):
                yield closure and evaluate
        finally:
            end()

    def observe(self) -> None:
        """Take this step's gradients into the estimate, and update `factors` if that is due. `applied` calls it."""
        groups = self._optimizer.param_groups
        held = [(p, group, rule) for group, rule in zip(groups, self._rules, strict=True) for p in group["params"]]
        parameters = [p for p, _, _ in held]
        self._signal.observe(parameters, [_penalty(group, rule) for _, group, rule in held])
        self._updates += 1
        self.factors = (self.factors + [1.0] * len(held))[: len(held)]
        if self._updates % EVERY == FIRST:
            share, square = self._signal.estimate(parameters, [_beta(group) for _, group, _ in held])
            eps = torch.tensor([_eps(group) for _, group, _ in held], dtype=torch.float64, device="cpu")
            factors = _factors(share, square.sqrt(), eps, self._learners())
            own = ddp.ignored(self._model)  # DDP does not average their gradients either
            self.factors = [
                1.0 if rule is Rule.LINEAR or id(p) in own else factor
                for (p, _, rule), factor in zip(held, factors, strict=True)
            ]

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of the state in main memory, under one key; nothing before the first rescaled update."""
        state = {"updates": self._updates, "factors": self.factors, "signal": self._signal.state_dict()}
        return {"rescaling": copy_state(state)} if self._updates else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of `state_dict`, among other keys. Without one the estimate starts anew."""
        self._updates, self.factors, self._signal = 0, [], SignalShare()
        if "rescaling" in state and self._is_enabled:
            own = copy_state(state["rescaling"])
            self._updates, self.factors = own["updates"], own["factors"]
            self._signal.load_state_dict(own["signal"])


def _factors(share: Tensor, rms: Tensor, eps: Tensor, n: float) -> list[float]:
    """Return Adam's denominator for a learner's gradient over that for the mean gradient of n learners, rounded.

    That is 1 / sqrt(r + (1 - r) / n), unless eps is so large that Adam acts like SGD.
    """
    if n <= 1:
        return [1.0] * len(share)
    exact = ((rms + eps) / (rms * (share + (1 - share) / n).sqrt() + eps)).nan_to_num(1.0)
    level = math.log(n) / 2 / LEVELS
    return [math.exp(level * k) for k in (exact.log() / level).round().tolist()]


def _penalty(group: Group, rule: Rule) -> float:
    """Return the weight decay that the optimizer adds to the gradient. It has no noise, so it counts as signal."""
    return group.get("weight_decay", 0.0) * (-1 if group.get("maximize") else 1) if rule is Rule.COUPLED else 0.0


def _beta(group: Group) -> float:
    """Return how slowly the estimate forgets: like the second moment, but over at least 100 steps, as it is noisy."""
    betas = group.get("betas")
    beta = betas[1] if isinstance(betas, tuple | list) and len(betas) > 1 else group.get("alpha")
    return max(beta, 0.99) if isinstance(beta, float) and beta < 1 else 0.999


def _eps(group: Group) -> float:
    eps = group.get("eps")
    return eps if isinstance(eps, float) else 0.0
