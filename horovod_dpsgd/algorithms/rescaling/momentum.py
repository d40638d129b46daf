"""Find out what an optimizer normalizes: the gradient, as Adam does, or its momentum, as Lion, Muon and LAMB do.

A third-party optimizer takes trial steps on a known gradient, once with the noise of one learner and once with that of
the mean of N learners. The form whose factors close the gap is chosen. If none does, the step is not rescaled.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from enum import Enum, auto

import torch
from torch import Tensor

from horovod_dpsgd.algorithms.rescaling.groups import Group
from horovod_dpsgd.algorithms.rescaling.optimizers import TINY_DECAY, Rule, known_name
from horovod_dpsgd.algorithms.rescaling.trials import trial

log = logging.getLogger(__name__)

STEPS, SKIPPED = 40, 8  # steps of a trial, and initial steps that are ignored
N = 4  # learners
NOISES = (0.5, 2.0, 8.0)  # of one learner, relative to the signal
TOLERANCE = 0.13
MIN_ELEMENTS = 256  # elements of a tensor whose trial is precise enough to reject all forms

Momentum = tuple[float, float]  # (b, c): what is normalized is b m + (1 - b) g, and then m <- c m + (1 - c) g


class Form(Enum):
    """What is normalized."""

    GRADIENT = auto()
    AVERAGE = auto()  # as in LAMB
    NESTEROV = auto()  # as in Muon
    INTERPOLATION = auto()  # as in Lion


def momentum_of(form: Form | None, group: Group) -> Momentum:
    """Return the coefficients for a group's current settings, which schedulers may change."""
    if form in (None, Form.GRADIENT):
        return 0.0, 0.0
    first, second = (*group.get("betas", ()), 0.0, 0.0)[:2]
    beta = float(group.get("momentum") or first or 0)
    if form is Form.INTERPOLATION:
        return float(first or 0), float(second or 0)
    return beta**2 if form is Form.NESTEROV else beta, beta


def forms_of(optimizer: torch.optim.Optimizer, rules: Sequence[Rule]) -> list[Form | None]:
    """Return the form of each parameter; None where the step is not rescaled."""
    held = [(group, rule) for group, rule in zip(optimizer.param_groups, rules, strict=True) for _ in group["params"]]
    is_rescaled = [rule not in (Rule.LINEAR, Rule.UNKNOWN) for _, rule in held]
    name, groups = known_name(optimizer), [group for group, _ in held]
    forms: Sequence[Form | None] = [Form.GRADIENT] * len(held)
    if name in ("Muon", "LAMB"):
        forms = [Form.NESTEROV if group.get("nesterov") else Form.AVERAGE for group in groups]
    elif name is None and any(is_rescaled):
        try:
            forms = _fitted(optimizer, groups)
        except Exception:  # third-party code may raise anything. The caller warns that the step is not rescaled
            log.debug("a trial step failed", exc_info=True)
            forms = [None] * len(held)
    return [form if chosen else None for form, chosen in zip(forms, is_rescaled, strict=True)]


def _fitted(optimizer: torch.optim.Optimizer, groups: Sequence[Group]) -> list[Form | None]:
    alone, together = (torch.stack([_progress(optimizer, k * noise) for noise in NOISES]) for k in (1, N**-0.5))
    with trial(optimizer) as run:
        forms: dict[int, Form | None] = {}
    for i, group in dict(zip(run.stand_ins, groups, strict=True)).items():
        errors = {}
        for form in Form:
            rescaled = _factors(momentum_of(form, group)) * alone[:, :, i]
            errors[form] = (rescaled[:, SKIPPED:].sum(1) / together[:, SKIPPED:, i].sum(1) - 1).abs().tolist()
        # A form must fit the largest noise, where the step is shortest. With little noise none fits CAME or SOAP
        fitting = [form for form in Form if errors[form][-1] <= TOLERANCE or run.weights[i].numel() < MIN_ELEMENTS]
        best = min(fitting, key=lambda form: max(errors[form]), default=None)
        forms[i] = Form.GRADIENT if max(errors[Form.GRADIENT]) <= TOLERANCE else best
    return [forms[i] for i in run.stand_ins]


def _progress(optimizer: torch.optim.Optimizer, noise: float) -> Tensor:
    """Return how far each step of a trial moves each tensor against a constant signal, [STEPS, tensors]."""
    with trial(optimizer, min_decay=TINY_DECAY) as run:
        signals, rows = [run.draw(p, 1e-2) for p in run.weights], []
        for _ in range(STEPS):
            moves = run.step([signal + run.draw(signal, 1e-2 * noise) for signal in signals])
            rows.append(torch.stack([-(move * s).sum().cpu() for move, s in zip(moves, signals, strict=True)]))
    return torch.stack(rows)


def _factors(momentum: Momentum) -> Tensor:
    """Return the factors that a trial's steps would get, [len(NOISES), STEPS]."""
    (used, kept), mean, variance, ratios = momentum, 0.0, 0.0, []
    for _ in range(STEPS):
        ratios.append((used**2 * variance + (1 - used) ** 2) / max((used * mean + 1 - used) ** 2, 1e-30))
        mean, variance = kept * mean + 1 - kept, kept**2 * variance + (1 - kept) ** 2
    noise = torch.tensor([[ratio * noise**2 for ratio in ratios] for noise in NOISES], device="cpu")
    return ((1 + noise) / (1 + noise / N)).sqrt()
