"""Find out whether an optimizer normalizes its step, and how it applies weight decay.

PyTorch's optimizers are looked up by name. Any other optimizer is probed by running a few steps on a small copy of it.
"""

from __future__ import annotations

from enum import Enum, auto
from functools import partial
from typing import NoReturn

import torch
from torch import Tensor

from horovod_dpsgd.algorithms.rescaling.trials import trial
from horovod_dpsgd.pytorch.optimizers import class_of_step

PROBE_STEPS = 8  # RAdam and its relatives begin to normalize in their sixth step
PROBE_DECAY = 0.02
TINY_DECAY = 1e-12  # has no effect, but LARS and LAMB divide by a norm only in groups with weight decay
GRADIENT_SCALE = 1e5  # gradients this much larger outweigh any initial value of a second moment
TOLERANCE = 0.1


class Rule(Enum):
    """How an optimizer updates a parameter group."""

    LINEAR = auto()  # the step is proportional to the gradient, as in SGD: the learners' mean step is DDP's already
    COUPLED = auto()  # the step is normalized, and weight decay is added to the gradient, as in Adam
    DECOUPLED = auto()  # the step is normalized, and the weights shrink by lr * weight_decay, as in AdamW
    INDEPENDENT = auto()  # the step is normalized, and weight decay, if any, does not depend on the learning rate
    UNKNOWN = auto()  # the step is left alone


KNOWN = {
    **dict.fromkeys(("SGD", "ASGD"), Rule.LINEAR),
    **dict.fromkeys(("Adam", "Adamax", "NAdam", "RAdam", "RMSprop", "Adagrad", "Adadelta"), Rule.COUPLED),
    **dict.fromkeys(("AdamW", "Adafactor", "Muon", "LAMB"), Rule.DECOUPLED),
    "SparseAdam": Rule.INDEPENDENT,
}
NORMALIZING = ("adam", "rmsprop", "adafactor", "lion", "muon", "lamb")  # parts of the names of other libraries' classes


def would_gain(optimizer: torch.optim.Optimizer) -> bool:
    """Guess from its name whether the optimizer normalizes its step. This is for advice, and runs none of its code."""
    names = " ".join(kind.__name__ for kind in type(optimizer).__mro__).lower()
    sets_own_rate = any(word in names for word in ("adapt", "schedulefree"))
    return any(word in names for word in NORMALIZING) and not sets_own_rate


def rules_of(optimizer: torch.optim.Optimizer) -> list[Rule]:
    """Return the rule of each parameter group. Raises ValueError if the optimizer's step cannot be rescaled."""
    groups, name = optimizer.param_groups, known_name(optimizer)
    if any(not isinstance(group.get("lr"), int | float | Tensor) for group in groups):
        _refuse(optimizer, "its parameter groups have no learning rate")
    if name is None:
        try:
            return _probe(optimizer, TINY_DECAY)
        except ValueError:  # LARC, for instance, is SGD without weight decay. What fails both trials is refused
            return [Rule.UNKNOWN for _ in _probe(optimizer, 0, is_lenient=True)]
    if name not in KNOWN:
        _refuse(optimizer, "it chooses its own step size")
    return [Rule.DECOUPLED if group.get("decoupled_weight_decay") else KNOWN[name] for group in groups]


def known_name(optimizer: torch.optim.Optimizer) -> str | None:
    """Return the name of the class that defines the step, if it is PyTorch's or this library's."""
    kind = class_of_step(optimizer)
    return kind.__name__ if kind.__module__.startswith(("torch.optim.", "horovod_dpsgd.")) else None


def _probe(optimizer: torch.optim.Optimizer, min_decay: float, is_lenient: bool = False) -> list[Rule]:
    """Compare the steps of miniatures under larger gradients, with weight decay, and with a factor of 2.

    is_lenient: do not test whether the optimizer accepts an empty parameter group.
    """
    steps = partial(_steps, optimizer, min_decay)
    try:
        plain, steeper, doubled = steps(), steps(scale=GRADIENT_SCALE), steps(factors=(1, 2))
        decayed, steeper_decayed = steps(decay=PROBE_DECAY), steps(scale=GRADIENT_SCALE, decay=PROBE_DECAY)
        shrunk, doubled_shrunk = steps(decay=1), steps(decay=1, factors=(1, 2))
        if not is_lenient:
            steps(factors=(2, 2))
    except Exception as error:  # third-party code may raise anything
        _refuse(optimizer, f"a trial step on a small copy of it failed ({type(error).__name__}: {error})", error)
    rules = []
    for i, step in enumerate(plain):
        factors = torch.tensor(_alternating((1, 2), len(step)), device="cpu")[:, None]
        decay, doubled_decay = shrunk[i] - step, doubled_shrunk[i] - doubled[i]
        if len(step) and not step.any():
            _refuse(optimizer, "a trial step on a small copy of it changed no weights")
        if _is_near(steeper[i], GRADIENT_SCALE * step):
            rules.append(Rule.LINEAR)
        elif not (_is_near(steeper[i], step) and _is_near(doubled[i], factors * step)):
            _refuse(optimizer, "its step is not the learning rate times a normalized gradient")
        elif (steeper_decayed[i] - steeper[i]).norm() < TOLERANCE * (decayed[i] - step).norm():  # gradients drown it
            rules.append(Rule.COUPLED)
        elif _is_near(doubled_decay, decay):
            rules.append(Rule.INDEPENDENT)
        elif _is_near(doubled_decay, factors * decay):
            rules.append(Rule.DECOUPLED)
        else:
            _refuse(optimizer, "its weight decay is neither coupled nor decoupled")
    return rules


def _steps(
    optimizer: torch.optim.Optimizer,
    min_decay: float,
    scale: float = 1,
    factors: tuple[float, float] = (1, 1),
    decay: float = 0,
) -> list[Tensor]:
    """Return for each group how a miniature's weights move in a few steps: [tensors, elements], padded with zeros.

    scale: of the gradients. factors: of the tensors' learning rates, alternating. decay: the optimizer's weight decay.
    """
    with trial(optimizer, decay, min_decay) as run:
        groups, start = run.optimizer.param_groups, {p: p.detach().clone() for p in run.weights}
        each = [c for group in groups for c in _alternating(factors, len(group["params"]))]
        for _ in range(PROBE_STEPS):
            run.step([scale * run.draw(p, 1e-3) for p in run.weights], each, keeps_empty=1 not in factors)
    moves = [[(p.detach() - start[p]).flatten().cpu() for p in group["params"]] for group in groups]
    return [torch.nn.utils.rnn.pad_sequence(rows, batch_first=True) if rows else torch.zeros(0, 1) for rows in moves]


def _alternating(factors: tuple[float, float], count: int) -> list[float]:
    """Alternate the factors: unequal ones reveal optimizers that treat the tensors of a group as a whole."""
    return [factors[1 - position % 2] for position in range(count)]


def _is_near(actual: Tensor, expected: Tensor) -> bool:
    return bool((actual - expected).norm() <= TOLERANCE * expected.norm())


def _refuse(optimizer: object, reason: str, cause: Exception | None = None) -> NoReturn:
    raise ValueError(
        f"rescale_updates=True does not support {type(optimizer).__name__}: {reason}. Pass rescale_updates=False"
    ) from cause
