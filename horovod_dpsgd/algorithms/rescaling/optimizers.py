"""Describe an optimizer: whether its step is normalized and by what, how it decays weights, whether it erases averages.

PyTorch's optimizers are looked up by name. A small copy of any other takes trial steps.
"""

import logging
from enum import Enum, auto
from functools import partial
from itertools import accumulate, pairwise
from typing import NamedTuple, NoReturn

import torch
from torch import Tensor
from torch.optim import Optimizer

from horovod_dpsgd.algorithms.rescaling.groups import Group
from horovod_dpsgd.algorithms.rescaling.trials import NOISE, trial
from horovod_dpsgd.pytorch.combined import members_of
from horovod_dpsgd.pytorch.optimizers import class_of_step

log = logging.getLogger(__name__)

PROBE_STEPS = 8  # RAdam and its relatives begin to normalize in their sixth step
PROBE_DECAY = 0.02
TINY_DECAY = 1e-12  # has no effect, but LARS and LAMB divide by a norm only in groups with weight decay
GRADIENT_SCALE = 1e5  # gradients this much larger outweigh any initial value of a second moment
TOLERANCE = 0.1
PROGRESS_STEPS = 40  # steps in which progress is measured
WARMUP_STEPS = 8  # initial steps that are ignored
LEARNERS = 4
NOISE_LEVELS = (0.5, 2.0, 8.0)  # the noise of one learner, relative to the signal
PROGRESS_TOLERANCE = 0.13
MIN_ELEMENTS = 256  # elements of a tensor whose progress is precise enough to reject all forms
MAX_PULL = 0.005  # the fraction of a change to the weights that most steps may take back
MAX_FADING_PULL = 0.9  # the same for a schedule-free optimizer, whose pull fades after its first steps


class UnsupportedOptimizer(ValueError):
    """The optimizer's step cannot be rescaled."""


class Momentum(NamedTuple):
    """The update normalizes lerp(g, m, update_beta). Then m <- lerp(g, m, stored_beta)."""

    update_beta: float
    stored_beta: float


NO_MOMENTUM = Momentum(0.0, 0.0)


class Rule(Enum):
    """How an optimizer updates a parameter group."""

    LINEAR = auto()  # the step is proportional to the gradient, as in SGD: the learners' mean step is DDP's already
    COUPLED = auto()  # the step is normalized, and weight decay is added to the gradient, as in Adam
    DECOUPLED = auto()  # the step is normalized, and the weights shrink by lr * weight_decay, as in AdamW
    INDEPENDENT = auto()  # the step is normalized, and weight decay, if any, does not depend on the learning rate
    UNKNOWN = auto()  # the step is left alone


class Form(Enum):
    """What is normalized."""

    GRADIENT = auto()  # as in Adam
    AVERAGE = auto()  # as in LAMB
    NESTEROV = auto()  # as in Muon
    INTERPOLATION = auto()  # as in Lion


ADAM_LIKE = ("Adam", "Adamax", "NAdam", "RAdam", "RMSprop", "Adagrad", "Adadelta")
KNOWN: dict[str, tuple[Rule, Form | None]] = {
    **dict.fromkeys(("SGD", "ASGD"), (Rule.LINEAR, None)),
    **dict.fromkeys(ADAM_LIKE, (Rule.COUPLED, Form.GRADIENT)),
    **dict.fromkeys(("AdamW", "Adafactor"), (Rule.DECOUPLED, Form.GRADIENT)),
    **dict.fromkeys(("Muon", "LAMB"), (Rule.DECOUPLED, Form.AVERAGE)),
    "SparseAdam": (Rule.INDEPENDENT, Form.GRADIENT),
}
WITH_HORIZON = ("Adam", "AdamW", "NAdam")
WITH_PROFILES = (*WITH_HORIZON, "RAdam")  # RAdam derives its warm-up from beta_2, which must therefore stay


class ParameterTraits(NamedTuple):
    """How an optimizer updates one parameter."""

    optimizer_name: str | None  # of the class that defines the step, if that is PyTorch's or this library's
    rule: Rule
    form: Form | None  # None if the step is not rescaled
    erases: bool | None  # whether it steadily undoes changes to the weights, such as averages. None if that is unknown
    is_adafactor: bool  # PyTorch's, or a subclass


class OptimizerTraits:
    """Describes how an optimizer updates its current parameters.

    Args:
        optimizer: The optimizer to describe.
        is_rescaled: Whether to find the rule and the form of each parameter.
        may_warn: Whether to log, once, what trial steps could not find out.

    Attributes:
        parameters: The traits of each parameter, in the order of the groups.
        is_like_adam: Whether each group has Adam's `betas`, and so a momentum and updates of bounded size.
        unsplittable: The positions of each group that shares a state, and so must keep one learning rate.
        has_profiles: Whether there is a second moment whose `profiles` partners can average.

    Raises:
        UnsupportedOptimizer: If `is_rescaled` is set, but the optimizer's step cannot be rescaled.
    """

    def __init__(self, optimizer: Optimizer, is_rescaled: bool = True, may_warn: bool = True) -> None:
        self.may_warn = may_warn
        self.group_sizes = [len(group["params"]) for group in optimizer.param_groups]
        self.parameters: list[ParameterTraits] = []
        self.unsplittable: list[slice] = []
        self.is_like_adam = True
        for member in members_of(optimizer):
            self._add(member, is_rescaled)
        self.optimizer_names = {traits.optimizer_name for traits in self.parameters}
        self.has_profiles = not self.optimizer_names.isdisjoint(WITH_PROFILES)

    @property
    def erases(self) -> list[bool | None] | None:
        """Whether the optimizer undoes changes to each parameter. None if that is unknown for any."""
        erases = [traits.erases for traits in self.parameters]
        return None if None in erases else erases

    def _add(self, optimizer: Optimizer, is_rescaled: bool) -> None:
        """Append the traits of one member of the script's optimizer."""
        self._optimizer = optimizer
        kind = class_of_step(optimizer)
        name = kind.__name__ if kind.__module__.startswith(("torch.optim.", "horovod_dpsgd.")) else None
        groups = [group for group in optimizer.param_groups for _ in group["params"]]
        self.is_like_adam &= all("betas" in group for group in groups)
        updates: list[tuple[Rule, Form | None]] = [(Rule.UNKNOWN, None)] * len(groups)
        if is_rescaled:
            if any(not isinstance(group.get("lr"), int | float | Tensor) for group in groups):
                _refuse(optimizer, "its parameter groups have no learning rate")
            updates = [self._look_up(name, group) for group in groups] if name else self._measure(groups)
        erases = [False] * len(groups) if name else self._erases()
        is_adafactor = isinstance(optimizer, getattr(torch.optim, "Adafactor", ()))
        for i, (rule, form) in enumerate(updates):
            self.parameters.append(ParameterTraits(name, rule, form, erases[i] if erases else None, is_adafactor))

    def _look_up(self, name: str, group: Group) -> tuple[Rule, Form | None]:
        if name not in KNOWN:
            _refuse(self._optimizer, "it chooses its own step size")
        rule, form = KNOWN[name]
        if group.get("decoupled_weight_decay"):
            rule = Rule.DECOUPLED
        if form is Form.AVERAGE and group.get("nesterov"):
            form = Form.NESTEROV
        return rule, form

    def _measure(self, groups: list[Group]) -> list[tuple[Rule, Form | None]]:
        """Find the rule and the form of each parameter of an unknown optimizer, by trial steps."""
        reason = "in trial steps no factor gave DDP's progress"
        try:
            rules = _probe(self._optimizer, TINY_DECAY)
            forms = _fitted(self._optimizer, groups, rules)
            shares_state = trial(self._optimizer, 1, min_decay=TINY_DECAY).shares_state
        except Exception as error:  # third-party code may raise anything. LARC is SGD without weight decay
            log.debug("a trial failed", exc_info=True)
            cause = error.__cause__ or error
            reason = f"a trial step on a small copy of it failed ({type(cause).__name__}: {cause})"
            rules = [Rule.UNKNOWN for _ in _probe(self._optimizer, 0)]  # what fails this too is refused
            forms = [None] * len(groups)
            shares_state = []
        sizes = [len(group["params"]) for group in self._optimizer.param_groups]
        bounds = accumulate(sizes, initial=len(self.parameters))
        for (start, stop), is_shared in zip(pairwise(bounds), shares_state, strict=False):
            if is_shared:
                self.unsplittable.append(slice(start, stop))
        left_alone = forms.count(None) - rules.count(Rule.LINEAR)
        if left_alone:
            self._warn(
                "rescale_updates leaves the step of %s alone for %d of %d tensors: %s. Their steps may be shorter than "
                "under DDP, so tune the learning rate",
                left_alone,
                len(groups),
                reason,
            )
        return list(zip(rules, forms, strict=True))

    def _erases(self) -> list[bool] | None:
        """Return for each parameter whether trial steps undo a change to its weights. None if no trial works."""
        pull = MAX_FADING_PULL if hasattr(self._optimizer, "train") else MAX_PULL
        run = partial(trial, self._optimizer, 2 * PROBE_STEPS)
        for keeps_state in (False, True):  # some optimizers make their state in the constructor
            try:
                changed = run(change=0.01, keeps_state=keeps_state).moves
                plain = run(change=0, keeps_state=keeps_state).moves
            except Exception as error:  # third-party code may raise anything
                reason = f"{type(error).__name__}: {error}"
            else:
                distances = (changed - plain)[PROBE_STEPS:].norm(dim=2)
                kept_by_step = distances[1:] / distances[:-1].clamp(min=1e-6)
                return (kept_by_step.median(0).values < 1 - pull).tolist()
        self._warn(
            "%s cannot be copied for trial steps (%s), so it is not checked. It must add its update to the current "
            "weights: one that computes them from its own state erases the averages",
            reason,
        )
        return None

    def _warn(self, message: str, *arguments: object) -> None:
        if self.may_warn:
            self.may_warn = False
            log.warning(message, type(self._optimizer).__name__, *arguments)


def momentum_of(form: Form | None, group: Group) -> Momentum:
    """Return the coefficients for a group's current settings, which schedulers may change."""
    if form in (None, Form.GRADIENT):
        return NO_MOMENTUM
    first, second = (*group.get("betas", ()), 0.0, 0.0)[:2]
    beta = float(group.get("momentum") or first or 0)
    if form is Form.INTERPOLATION:
        return Momentum(float(first or 0), float(second or 0))
    return Momentum(beta**2 if form is Form.NESTEROV else beta, beta)


def _probe(optimizer: Optimizer, min_decay: float) -> list[Rule]:
    """Compare the steps of each group under larger gradients, with weight decay, and with a factor of 2."""
    run = partial(trial, optimizer, PROBE_STEPS, min_decay=min_decay)
    large = GRADIENT_SCALE * NOISE
    try:
        trials = [run(), run(large), run(factors=(1, 2)), run(decay=PROBE_DECAY), run(large, decay=PROBE_DECAY)]
        trials += [run(decay=1), run(decay=1, factors=(1, 2))]
    except Exception as error:  # third-party code may raise anything
        _refuse(optimizer, f"a trial step on a small copy of it failed ({type(error).__name__}: {error})", error)
    rules = []
    columns = [trials[2].factors, *(each.moves[-1] for each in trials)]
    for group, *rows in zip(optimizer.param_groups, *(t.split(trials[0].counts) for t in columns), strict=True):
        factors, step, steeper, doubled, decayed, steeper_decayed, shrunk, doubled_shrunk = rows
        if len(step) and not step.any():
            _refuse(optimizer, "a trial step on a small copy of it changed no weights")
        if _is_near(steeper, GRADIENT_SCALE * step):
            rule = Rule.LINEAR
        elif not (_is_near(steeper, step) and _is_near(doubled, factors * step)):
            _refuse(optimizer, "its step is not the learning rate times a normalized gradient")
        elif (steeper_decayed - steeper).norm() < TOLERANCE * (decayed - step).norm():  # gradients drown the decay
            rule = Rule.COUPLED
        elif _is_near(doubled_shrunk - doubled, shrunk - step):
            rule = Rule.INDEPENDENT
        elif _is_near(doubled_shrunk - doubled, factors * (shrunk - step)):
            rule = Rule.DECOUPLED
        else:
            _refuse(optimizer, "its weight decay is neither coupled nor decoupled")
        rules += [rule] * len(group["params"])
    return rules


def _fitted(optimizer: Optimizer, groups: list[Group], rules: list[Rule]) -> list[Form | None]:
    """Return the forms whose factors give one learner the progress of the mean of LEARNERS, on a known signal."""
    if set(rules) <= {Rule.LINEAR}:
        return [None] * len(rules)
    progress = []
    for noise in (k * noise for k in (1, LEARNERS**-0.5) for noise in NOISE_LEVELS):
        run = trial(optimizer, PROGRESS_STEPS, 1e-2 * noise, signal=1e-2, min_decay=TINY_DECAY)
        progress.append((run.moves * run.signals).sum(2).diff(dim=0)[WARMUP_STEPS - 1 :])
    alone, together = torch.stack(progress).chunk(2)
    forms: dict[int, Form | None] = {}
    for i, group in dict(zip(run.stand_ins, groups, strict=True)).items():
        rescaled = {form: _factors(momentum_of(form, group))[:, WARMUP_STEPS:] * alone[:, :, i] for form in Form}
        errors = {form: (t.sum(1) / together[:, :, i].sum(1) - 1).abs().tolist() for form, t in rescaled.items()}
        # A form must fit the largest noise, where the step is shortest. With little noise none fits CAME or SOAP
        is_imprecise = run.signals[i].count_nonzero() < MIN_ELEMENTS
        fitting = [form for form in Form if errors[form][-1] <= PROGRESS_TOLERANCE or is_imprecise]
        best = min(fitting, key=lambda form: max(errors[form]), default=None)
        forms[i] = Form.GRADIENT if max(errors[Form.GRADIENT]) <= PROGRESS_TOLERANCE else best
    return [None if rule is Rule.LINEAR else forms[i] for i, rule in zip(run.stand_ins, rules, strict=True)]


def _factors(momentum: Momentum) -> Tensor:
    """Return the factors that a trial's steps would get, [len(NOISE_LEVELS), PROGRESS_STEPS]."""
    update_beta, stored_beta = momentum
    mean = 0.0
    variance = 0.0
    ratios = []
    for _ in range(PROGRESS_STEPS):
        signal = update_beta * mean + 1 - update_beta
        ratios.append((update_beta**2 * variance + (1 - update_beta) ** 2) / max(signal**2, 1e-30))
        mean = stored_beta * mean + 1 - stored_beta
        variance = stored_beta**2 * variance + (1 - stored_beta) ** 2
    noise = torch.tensor([[ratio * noise**2 for ratio in ratios] for noise in NOISE_LEVELS], device="cpu")
    return ((1 + noise) / (1 + noise / LEARNERS)).sqrt()


def _is_near(actual: Tensor, expected: Tensor) -> bool:
    return bool((actual - expected).norm() <= TOLERANCE * expected.norm())


def _refuse(optimizer: object, reason: str, cause: Exception | None = None) -> NoReturn:
    raise UnsupportedOptimizer(
        f"rescale_updates=True does not support {type(optimizer).__name__}: {reason}. Pass rescale_updates=False"
    ) from cause
