"""Give Adam's second moment as many samples as under DDP: by a longer `horizon`, and by partners' `profiles`.

RAdam gets only the profiles. So does Adam with 16-bit moments, tensor `betas`, or state tensors that each step
replaces, as offloading does. With `amsgrad` or `mix_moments` it gets neither.
"""

from typing import Any

import torch
from torch import Tensor, nn

from horovod_dpsgd.algorithms.rescaling.groups import LongerHorizon
from horovod_dpsgd.algorithms.rescaling.horizon import Moment, MomentHorizons, Sums
from horovod_dpsgd.algorithms.rescaling.optimizers import WITH_HORIZON, WITH_PROFILES, ParameterTraits
from horovod_dpsgd.algorithms.rescaling.profiles import Means, Profiles, have_begun
from horovod_dpsgd.algorithms.rescaling.signal import WINDOW
from horovod_dpsgd.pytorch import ddp
from horovod_dpsgd.pytorch.dtensor import count_ranks, sum_over_shards
from horovod_dpsgd.pytorch.optimizers import parameters_of


class SecondMoment:
    """Adjusts Adam's second moments. Call `measure`, `adjust` and `end_update` in each update.

    These calls are collective among the ranks of a sharded model.

    Args:
        optimizer: The optimizer that holds the moments.
        model: The model that it trains.
        bytes_per_weight: As in `Profiles`.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, model: nn.Module, bytes_per_weight: float) -> None:
        self._optimizer = optimizer
        self._model = model
        self._horizons = MomentHorizons()
        self.profiles = Profiles(bytes_per_weight)
        self._with_horizon: dict[int, Moment] = {}  # the moments that can have a longer horizon, by position
        self._not_averaged: set[int] | None = None
        self._sums: Sums | None = None
        self._means: Means | None = None

    def measure(self, traits: list[ParameterTraits], squares: Tensor, step: int, is_due: bool) -> None:
        """Start reading the moments if that `is_due`, or after a surge. The host does not wait for a GPU.

        Args:
            traits: How the optimizer updates each parameter.
            squares: The result of `SignalEstimator.observe`.
            step: The job's step.
            is_due: Whether this is the regular measurement of a window.
        """
        if is_due or self._not_averaged is None:  # this walks through all modules
            self._not_averaged = ddp.ignored(self._model)
        moments = self._find(traits, self._not_averaged)
        self._with_horizon = {i: moment for i, moment in moments.items() if _allows_longer_horizon(moment, traits[i])}
        self._horizons.forget_changed(self._with_horizon)
        if self._with_horizon:
            # All ranks must decide alike, so the squares of unsharded parameters are summed over them too
            widest = max(parameters_of(self._optimizer), key=count_ranks)
            has_surged = self._horizons.has_surged(sum_over_shards(squares, [widest], [len(traits)]))
            self._sums = self._horizons.measure(self._with_horizon) if has_surged or is_due else None
        if moments and is_due and have_begun(step):
            self._means = self.profiles.measure(moments, step // WINDOW)

    def adjust(self, n: float) -> dict[int, LongerHorizon]:
        """Change the moments by what was measured, and return this update's settings by the parameters' positions."""
        scales = self._horizons.correct_levels(self._sums, n) if self._sums else {}
        if self._means and self.profiles.average(self._means, scales) and self._with_horizon:
            self._horizons.note_changed_sums(self._with_horizon)
        self._sums = None
        self._means = None
        return self._horizons.begin_update(self._with_horizon)

    def end_update(self) -> None:
        self._horizons.note_versions(self._with_horizon)

    def _find(self, traits: list[ParameterTraits], not_averaged: set[int]) -> dict[int, Moment]:
        """Return the moments that can be adjusted, by the positions of their parameters."""
        held = ((p, group) for group in self._optimizer.param_groups for p in group["params"])
        moments = {}
        for i, ((p, group), own_traits) in enumerate(zip(held, traits, strict=True)):
            # AMSGrad divides by the largest moment so far, which neither forgets nor can be averaged.
            if own_traits.optimizer_name not in WITH_PROFILES or group.get("amsgrad") or id(p) in not_averaged:
                continue
            if p.requires_grad and p.is_floating_point() and p.numel():
                state = self._optimizer.state.get(p, {})
                moments[i] = Moment(p, group, state if "exp_avg_sq" in state else {})
        return moments

    def state_dict(self) -> dict[str, Any]:
        return {"memory": self._horizons.state_dict(), "profiles": self.profiles.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._horizons = MomentHorizons()
        self._horizons.load_state_dict(state["memory"])
        self.profiles.load_state_dict(state["profiles"])


def _allows_longer_horizon(moment: Moment, traits: ParameterTraits) -> bool:
    """Return whether a moment can be given a longer horizon.

    In 16 bits it would stop decaying with a beta_2 so close to 1. And a beta_2 that is a tensor may be on the GPU,
    for which the host would have to wait in every step.
    """
    has_precision = bool(moment.state) and moment.values.dtype in (torch.float32, torch.float64)
    return has_precision and traits.optimizer_name in WITH_HORIZON and isinstance(moment.group["betas"][1], float)
