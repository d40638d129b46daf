"""Choose each tensor's factor, and apply it to an optimizer's step.

If a loaded state lacks the estimates, or had a different number of learners, its moments stay valid, and the factors
are estimated again within 15 steps.

n is the number of learners that are training. Without a numeric `compression` it is divided by `local_steps`, because
learners drift apart between two averages, and longer steps make them drift further.
"""

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from horovod_dpsgd.algorithms.base import copy_state
from horovod_dpsgd.algorithms.rescaling.damping import Damping
from horovod_dpsgd.algorithms.rescaling.groups import Group, LongerHorizon, SplitGroups
from horovod_dpsgd.algorithms.rescaling.optimizers import (
    Form,
    Momentum,
    OptimizerTraits,
    ParameterTraits,
    Rule,
    momentum_of,
)
from horovod_dpsgd.algorithms.rescaling.rows import Fractions, RareRows, update_rate_ratio
from horovod_dpsgd.algorithms.rescaling.second_moment import SecondMoment
from horovod_dpsgd.algorithms.rescaling.signal import WINDOW, SignalEstimator
from horovod_dpsgd.algorithms.rescaling.slow_momentum import SlowMomentum
from horovod_dpsgd.pytorch import ddp
from horovod_dpsgd.pytorch.combined import members_of
from horovod_dpsgd.pytorch.optimizers import inside_step_hooks, parameters_of

log = logging.getLogger(__name__)

REFRESH_OFFSET = 5  # factors are renewed at steps 5, 15, 25, ..., since the host has to wait for a GPU to read them
FACTOR_LEVELS = 6  # factors are rounded to sqrt(n)^(k/6), since each value takes a parameter group and a kernel launch
ACCUMULATOR_KEY = "initial_accumulator_value"  # of optimizers that sum all squared gradients, as Adagrad does
SPARSE_OPTIMIZERS = {"SparseAdam", "Adagrad"}  # they update only the rows that a sparse gradient has
PROFILE_OVERHEAD = 0.07  # what profiles may add to an exchange's bytes. With the sketches it stays below a tenth
ADAFACTOR_SHORTFALL = 1.15  # a step that is shorter than DDP's by this factor gets a warning
NO_PEAKS = torch.zeros(2, 0, dtype=torch.float64, device="cpu")

Closure = Callable[[], Any]


class MeanSquares(NamedTuple):
    """For each tensor, the second moment of a learner's gradient, and that of the mean gradient of all learners."""

    local: Tensor
    ddp: Tensor


class _Step:
    """One call of the optimizer's `step`, whose groups are split while it has gradients and runs no code of the script.

    Args:
        closure: The script's closure, if the gradients come from one. The optimizer may evaluate it several times.
        take_gradients: Gets whether the gradients are this step's first.
        split_groups: Appends what undoes its changes to the list that it gets.
        after_update: Called whenever the groups are whole again.
    """

    def __init__(
        self,
        closure: Closure | None,
        take_gradients: Callable[[bool], None],
        split_groups: Callable[[list[SplitGroups]], None],
        after_update: Callable[[], None],
    ) -> None:
        self._closure = closure
        self._take_gradients = take_gradients
        self._split_groups = split_groups
        self._after_update = after_update
        self._splits: list[SplitGroups] = []
        self._has_gradients = closure is None
        self._is_first = True

    def begin(self) -> None:
        """Split the groups, unless they are split already or the closure has yet to compute the gradients."""
        if self._splits or not self._has_gradients:
            return
        self._take_gradients(self._is_first)
        self._is_first = False
        self._split_groups(self._splits)

    def end(self) -> None:
        """Restore the groups, if they are split."""
        if not self._splits:
            return
        while self._splits:
            self._splits.pop().restore()
        self._after_update()

    def evaluate(self) -> Any:
        """Run the closure with whole groups, and return its loss."""
        assert self._closure is not None
        self.end()
        loss = self._closure()
        self._has_gradients = True
        self.begin()
        return loss


class Rescaler:
    """Rescales the updates of an optimizer.

    Args:
        optimizer: The optimizer whose steps to rescale.
        model: The model that it trains.
        learners: Returns n, the number of learners whose noise averages out.
        is_enabled: Whether to rescale at all.
        step: Returns the job's step, from 0. By default this learner's number of `updates` is used.
        may_warn: Whether this learner warns about what it cannot correct.
        is_asynchronous: Whether the job's step may stand still or jump. The estimate then follows `updates`.
        adjusts_moments: Whether to give Adam's second moment more samples (see `second_moment`).
        exchanged_bytes: What a rank sends for each weight in a step, which limits the size of `profiles`.
        slow_momentum: Whether to spread each update over many steps (see `slow_momentum`).
        ignores_sharding: As in `SignalEstimator`.
        damps_gradients: Whether to change the gradients before the step (see `damping`).

    Attributes:
        factors: Each parameter's factor in the last update, in the order of the optimizer's groups.

    Raises:
        ValueError: If this optimizer's updates cannot be rescaled.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        model: nn.Module,
        learners: Callable[[], float],
        is_enabled: bool = True,
        step: Callable[[], int] | None = None,
        may_warn: bool = True,
        *,
        is_asynchronous: bool = False,
        adjusts_moments: bool = True,
        exchanged_bytes: float = 4,
        slow_momentum: bool = False,
        ignores_sharding: bool = False,
        damps_gradients: bool = True,
    ) -> None:
        self._optimizer = optimizer
        self._model = model
        self._learners = learners
        self._is_enabled = is_enabled
        self.updates = 0
        self._are_factors_stale = False
        self._step = step or (lambda: self.updates)
        self._is_asynchronous = is_asynchronous
        self._slow_momentum = SlowMomentum(optimizer) if slow_momentum else None
        self._traits = OptimizerTraits(optimizer, is_enabled, may_warn)
        self._signal = SignalEstimator(ignores_sharding)
        self._rows = RareRows()
        self.factors: list[float] = []
        self._rate_ratios: list[float] = []  # the part of each factor that makes up for steps without a gradient
        self._amsgrad_peaks = MeanSquares(*NO_PEAKS)
        self._adjusts_moments = adjusts_moments
        self._horizons: dict[int, LongerHorizon] = {}
        self._second_moment = SecondMoment(optimizer, model, PROFILE_OVERHEAD * WINDOW * exchanged_bytes)
        self.profiles = self._second_moment.profiles
        self._damps_gradients = damps_gradients
        self._damping = Damping(optimizer, model)
        self._initial_state = self._copy_of_state()

    @property
    def traits(self) -> OptimizerTraits:
        """The description of the optimizer. It is renewed if the script has added or removed parameters."""
        if [len(group["params"]) for group in self._optimizer.param_groups] != self._traits.group_sizes:
            if self._slow_momentum:
                self._slow_momentum.check_groups()
            self._traits = OptimizerTraits(self._optimizer, self._is_enabled, self._traits.may_warn)
        return self._traits

    def _held(self) -> list[tuple[Tensor, Group, ParameterTraits]]:
        groups = [group for group in self._optimizer.param_groups for _ in group["params"]]
        return list(zip(parameters_of(self._optimizer), groups, self.traits.parameters, strict=True))

    @property
    def is_active(self) -> bool:
        """Whether the step of any tensor is rescaled."""
        return self._is_enabled and any(traits.form for traits in self.traits.parameters)

    @property
    def has_profiles(self) -> bool:
        """Whether this learner measures `profiles`, and averages them with its partners."""
        return self._adjusts_moments and self.traits.has_profiles

    @contextmanager
    def applied(self, closure: Closure | None = None) -> Iterator[Closure | None]:
        """Rescale the optimizer's step inside the block. Yields the closure to pass to it, if one is given.

        The script's code never sees the changed groups: they exist only between its closure or step hooks.
        """
        if not self.is_active:
            yield closure
            return
        gain = self._slow_momentum.gain(self._learners()) if self._slow_momentum else 1
        after_update = partial(self._after_update, self._step(), gain)
        step = _Step(closure, self._take_gradients, partial(self._split_groups, gain), after_update)
        try:
            with inside_step_hooks(self._optimizer, step.begin, step.end):
                yield step.evaluate if closure else None
        finally:
            step.end()

    def _take_gradients(self, is_first: bool) -> None:
        """Damp new gradients. Only the first of a step go into the estimate."""
        self._damp_gradients()
        if is_first:
            self.observe()
            self._note_rows()

    def _after_update(self, job_step: int, gain: float) -> None:
        self._rows.after_update()
        self._second_moment.end_update()
        if self._slow_momentum:
            self._slow_momentum.step(job_step, gain, self.factors)

    def _damp_gradients(self) -> None:
        n = self._learners()
        if self._damps_gradients and n > 1:  # one learner must stay DDP
            ignored = ddp.ignored(self._model)
            are_damped = [traits.form is Form.GRADIENT and id(p) not in ignored for p, _, traits in self._held()]
            self._damping.apply(are_damped, n, self.updates)

    def _split_groups(self, gain: float, splits: list[SplitGroups]) -> None:
        """Give the parameters their rescaled learning rates, and append to `splits` what undoes that."""
        horizons = [self._horizons.get(i) for i in range(len(self.factors))]
        factors = [factor / gain for factor in self.factors]
        divisors = list(
            map(_decay_divisor, self._traits.parameters, factors, self._rate_ratios, horizons, strict=False)
        )
        start = 0
        for member in members_of(self._optimizer):
            own = slice(start, start + len(parameters_of(member)))
            splits.append(SplitGroups(member, factors[own], divisors[own], horizons[own]))
            start = own.stop

    @torch.no_grad()
    def observe(self) -> None:
        """Take this step's gradients into the estimate. Update `factors` and the moments if that is due."""
        held = self._held()
        job_step = self._step()
        step = self.updates if self._is_asynchronous else job_step
        parameters = [p for p, _, _ in held]
        momenta = [momentum_of(traits.form, group) for _, group, traits in held]
        penalties = [_penalty(group, traits.rule) for _, group, traits in held]
        squares = self._signal.observe(parameters, penalties, momenta, step)
        self.updates += 1
        ones = [1.0] * len(held)  # for parameters that the script has added
        self.factors = (self.factors + ones)[: len(held)]
        self._rate_ratios = (self._rate_ratios + ones)[: len(held)]
        is_due = (step + 1) % WINDOW == REFRESH_OFFSET or self._signal.is_overdue
        if self.has_profiles:  # before `collect`, so that the host waits for a GPU only once
            self._second_moment.measure(self._traits.parameters, squares, job_step, is_due)
        if is_due:
            betas = [_beta(group, momentum) for (_, group, _), momentum in zip(held, momenta, strict=True)]
            self._signal.collect(parameters, betas, momenta)
            self._are_factors_stale = True
        self._horizons = self._second_moment.adjust(self._learners())
        if self._are_factors_stale:
            self._are_factors_stale = False
            self._update_factors()
            self._check_adafactor()

    def _note_rows(self) -> None:
        """Pass the embedding tables whose sparse gradients update only some rows to `RareRows`."""
        if SPARSE_OPTIMIZERS.isdisjoint(self._traits.optimizer_names):
            return
        n = self._learners()
        if n <= 1:
            return
        tables = {}
        for i, (p, group, traits) in enumerate(self._held()):
            if p.grad is None or not p.grad.is_sparse or group.get(ACCUMULATOR_KEY):
                continue
            if traits.optimizer_name in SPARSE_OPTIMIZERS and id(p) not in ddp.ignored(self._model):
                tables[i] = (p, group, self.factors[i])
        self._rows.before_update(tables, n)

    @property
    def sketch(self) -> Tensor:
        """A few numbers about each tensor's latest gradients, [numbers, tensors], to compare with a partner's."""
        return self._signal.sketch

    def compare(self, own: Tensor, other: Tensor) -> None:
        """Note the noise that an own `sketch` shares with a partner's of the same steps, for the next update."""
        self._signal.compare(own, other)
        self._are_factors_stale = True

    def _update_factors(self) -> None:
        held = self._held()
        n = self._learners()
        signal, shared_noise, mean_square = self._signal.estimate([p for p, _, _ in held])
        tables = [i for i in self._rows.hits if i < len(held)]
        self._rows.fractions = {i: Fractions(float(signal[i]), float(shared_noise[i])) for i in tables}
        is_adamax = torch.tensor([traits.optimizer_name == "Adamax" for _, _, traits in held], device="cpu")
        signal = torch.where(is_adamax, signal / (2 - signal), signal)  # noise weighs more in the largest gradient

        rate_ratio = update_rate_ratio(self._signal.chance(), n)
        # The k-th step of Adagrad has the length 1 / sqrt(k), so DDP's more frequent steps are shorter
        exponents = rate_ratio.new_tensor([0.5 if ACCUMULATOR_KEY in group else 1 for _, group, _ in held])
        squares = MeanSquares(local=mean_square, ddp=mean_square * (signal + (1 - signal) / (n / rate_ratio)))
        square_floor, root_floor = mean_square.new_tensor([_floors(group, self.updates) for _, group, _ in held]).T
        squares = self._with_amsgrad(squares)
        local_rms = (squares.local + square_floor).sqrt() + root_floor
        ddp_rms = (squares.ddp + square_floor).sqrt() + root_floor
        # Their ratio is 1 / sqrt(r + (1 - r) / n), unless the floors are so large that the optimizer acts like SGD
        factors = rate_ratio**exponents * (local_rms / ddp_rms).nan_to_num(1.0)

        ignored = ddp.ignored(self._model)  # DDP does not average their gradients either
        is_rescaled = torch.tensor([bool(traits.form) and id(p) not in ignored for p, _, traits in held], device="cpu")
        self.factors = _rounded(factors.where(is_rescaled, 1), n, self._traits.unsplittable)
        self._rate_ratios = _rounded(rate_ratio.where(is_rescaled, 1), n, self._traits.unsplittable)

    def _with_amsgrad(self, squares: MeanSquares) -> MeanSquares:
        """Give AMSGrad the largest moments so far. Its first gradients are often the largest, and mostly signal."""
        groups = [group for _, group, _ in self._held()]
        if not any(group.get("amsgrad") for group in groups):
            return squares
        now = torch.stack(squares)
        peaks = torch.stack(self._amsgrad_peaks)
        # The maximum is taken before the bias correction
        bias = now.new_tensor([1 - float(g["betas"][1]) ** self.updates if g.get("amsgrad") else 0 for g in groups])
        peaks = torch.nn.functional.pad(peaks, (0, len(groups) - peaks.shape[1])).fmax(bias * now)
        self._amsgrad_peaks = MeanSquares(*peaks)
        return MeanSquares(*torch.where(bias > 0, peaks / bias, now))

    def _check_adafactor(self) -> None:
        """PyTorch's Adafactor steps by min(lr, 1 / sqrt(step)), which no factor of the learning rate gets past."""
        for (p, group, traits), factor in zip(self._held(), self.factors, strict=True):
            if not traits.is_adafactor:
                continue
            step = float(self._optimizer.state.get(p, {}).get("step", 0))
            if self._traits.may_warn and min(factor, factor * group["lr"] * step**0.5) > ADAFACTOR_SHORTFALL:
                self._traits.may_warn = False
                log.warning(
                    "From about step %d on, rescale_updates cannot give Adafactor the step size that it has under DDP, "
                    "because torch.optim.Adafactor limits its learning rate to 1 / sqrt(step). Training becomes up to "
                    "%.1f times slower. AdamW has no such limit",
                    step,
                    factor,
                )

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of the state in host memory. The estimates have one key, from the first rescaled update on."""
        return {"rescaling": self._copy_of_state()} if self.updates else {}

    def _copy_of_state(self) -> dict[str, Any]:
        state = {
            "updates": self.updates,
            "factors": self.factors,
            "signal": self._signal.state_dict(),
            "frequencies": self._rate_ratios,
            "has_news": self._are_factors_stale,
            "peaks": torch.stack(self._amsgrad_peaks),
            "rows": self._rows.state_dict(),
            "second_moment": self._second_moment.state_dict(),
            "damping": self._damping.state_dict(),
        }
        if self._slow_momentum:
            state["slow_momentum_updates"] = self._slow_momentum.updates
        return dict(copy_state(state))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of `state_dict`, among other keys. Without one the estimate starts anew."""
        own = copy_state(state["rescaling"] if self._is_enabled and "rescaling" in state else self._initial_state)
        self.updates = own["updates"]
        self._are_factors_stale = own["has_news"]
        self.factors = own["factors"]
        self._rate_ratios = own["frequencies"]
        self._signal = SignalEstimator(self._signal.ignores_sharding)
        self._rows = RareRows()
        self._signal.load_state_dict(own["signal"])
        self._rows.load_state_dict(own["rows"])
        self._amsgrad_peaks = MeanSquares(*own["peaks"])
        self._second_moment.load_state_dict(own["second_moment"])
        self._damping.load_state_dict(own["damping"])
        if self._slow_momentum:  # the state may have been saved without that option
            self._slow_momentum.updates = own.get("slow_momentum_updates", {})


def _decay_divisor(traits: ParameterTraits, factor: float, rate_ratio: float, horizon: LongerHorizon | None) -> float:
    """Return by what to divide the weight decay, so that only more frequent updates make it stronger."""
    if traits.rule is not Rule.DECOUPLED:
        return 1.0
    correction = horizon.correction if horizon else 1
    return factor / rate_ratio * correction


def _rounded(factors: Tensor, n: float, unsplittable: list[slice]) -> list[float]:
    """Round each factor to a power of sqrt(n)^(1 / FACTOR_LEVELS). Those of an unsplittable group get a common one."""
    if n <= 1:
        return [1.0] * len(factors)
    for positions in unsplittable:
        factors[positions] = factors[positions].log().mean().exp()
    level = math.log(n) / 2 / FACTOR_LEVELS
    return [math.exp(level * k) for k in (factors.log() / level).round().tolist()]


def _penalty(group: Group, rule: Rule) -> float:
    """Return the weight decay that the optimizer adds to the gradient. It has no noise, so it counts as signal."""
    if rule is not Rule.COUPLED:
        return 0.0
    sign = -1 if group.get("maximize") else 1
    return sign * group.get("weight_decay", 0.0)


def _beta(group: Group, momentum: Momentum) -> float:
    """Return the estimate's decay rate: that of the second moment, but at least 0.99, as the estimate is noisy."""
    if any(momentum):  # the update depends on the momentum's current norm
        return 0.9
    betas = group.get("betas")
    beta = betas[1] if isinstance(betas, tuple | list) and len(betas) > 1 else group.get("alpha")
    if isinstance(beta, float) and beta < 1:
        return max(beta, 0.99)
    return 0.999 if ACCUMULATOR_KEY in group else 0.99


def _floors(group: Group, updates: int) -> tuple[float, float]:
    """Return what the optimizer adds to the mean square of the gradient, and to its root."""
    eps = group["eps"] if isinstance(group.get("eps"), float) else 0.0
    if "rho" in group and "betas" not in group:  # Adadelta's numerator grows from eps, which acts like more eps
        return eps * min(1 + (1 - group["rho"]) * updates / 2, 10), 0.0
    return group.get(ACCUMULATOR_KEY, 0.0) / updates, eps
