"""Find out whether an optimizer normalizes its step, and how it applies weight decay.

PyTorch's optimizers are known. The name of any other says too little, so a miniature copy of it takes a few steps.
"""

from __future__ import annotations

from contextlib import nullcontext
from enum import Enum, auto
from typing import Any, NoReturn

import torch
from torch import Tensor

from horovod_dpsgd.algorithms.rescaling.groups import SplitGroups
from horovod_dpsgd.pytorch.optimizers import class_of_step, miniature

PROBE_STEPS = 8  # RAdam and its relatives begin to normalize in their sixth step
PROBE_LR, PROBE_DECAY = 1e-4, 0.02
STEEPER = 1e5  # so much larger gradients outweigh any initial value of a second moment
TOLERANCE = 0.1


class Rule(Enum):
    """How an optimizer updates a parameter group."""

    LINEAR = auto()  # the step is proportional to the gradient, as in SGD: the learners' mean step is DDP's already
    COUPLED = auto()  # the step is normalized, and weight decay is added to the gradient, as in Adam
    DECOUPLED = auto()  # the step is normalized, and the weights shrink by lr * weight_decay, as in AdamW
    INDEPENDENT = auto()  # the step is normalized, and weight decay, if any, does not depend on the learning rate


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
    groups, kind = optimizer.param_groups, class_of_step(optimizer)
    if any(not isinstance(group.get("lr"), int | float | Tensor) for group in groups):
        _refuse(optimizer, "its parameter groups have no learning rate")
    if not kind.__module__.startswith(("torch.optim.", "horovod_dpsgd.")):
        return _probe(optimizer)
    if kind.__name__ not in KNOWN:
        _refuse(optimizer, "it chooses its own step size")
    return [Rule.DECOUPLED if group.get("decoupled_weight_decay") else KNOWN[kind.__name__] for group in groups]


def _probe(optimizer: torch.optim.Optimizer) -> list[Rule]:
    """Compare the steps of miniatures under larger gradients, with weight decay, and with a factor of 2."""
    try:
        plain, steeper, doubled = _steps(optimizer), _steps(optimizer, scale=STEEPER), _steps(optimizer, factor=2)
        decayed, penalized = _steps(optimizer, decay=PROBE_DECAY), _steps(optimizer, penalty=PROBE_DECAY)
        shrunk, doubled_shrunk = _steps(optimizer, decay=1), _steps(optimizer, decay=1, factor=2)
    except Exception as error:  # somebody else's code has run, which may raise anything
        _refuse(optimizer, f"a trial step on a small copy of it failed ({type(error).__name__}: {error})", error)
    rules = []
    for i, step in enumerate(plain):
        factors = torch.tensor(_alternating(2, len(step)), device="cpu")[:, None]
        decay, doubled_decay = shrunk[i] - step, doubled_shrunk[i] - doubled[i]
        if len(step) and not step.any():
            _refuse(optimizer, "a trial step on a small copy of it changed no weights")
        if _is_near(steeper[i], STEEPER * step):
            rules.append(Rule.LINEAR)
        elif not (_is_near(steeper[i], step) and _is_near(doubled[i], factors * step)):
            _refuse(optimizer, "its step is not the learning rate times a normalized gradient")
        elif decay.any() and _is_near(decayed[i] - step, penalized[i] - step):
            rules.append(Rule.COUPLED)
        elif _is_near(doubled_decay, decay):
            rules.append(Rule.INDEPENDENT)
        elif _is_near(doubled_decay, factors * decay):
            rules.append(Rule.DECOUPLED)
        else:
            _refuse(optimizer, "its weight decay is neither coupled nor decoupled")
    return rules


def _steps(
    optimizer: torch.optim.Optimizer, scale: float = 1, factor: float = 1, decay: float = 0, penalty: float = 0
) -> list[Tensor]:
    """Return for each group how a miniature's weights move in a few steps: [tensors, elements], padded with zeros.

    scale: of the gradients. factor: of every second tensor's learning rate. decay: the optimizer's weight decay.
    penalty: L2 weight decay that is added to the gradients here.
    """
    small, generator = miniature(optimizer), torch.Generator().manual_seed(0)
    groups = small.param_groups
    weights = [p for group in groups for p in group["params"]]

    def draw(p: Tensor, std: float) -> Tensor:
        return (std * torch.randn(p.shape, generator=generator, device="cpu")).to(p)

    for p in weights:
        p.detach().copy_(draw(p, 0.05))
    start = {p: p.detach().clone() for p in weights}
    factors = [c for group in groups for c in _alternating(factor, len(group["params"]))]
    for group in groups:
        group["lr"] = _like(group["lr"], PROBE_LR)
        if "weight_decay" in group:
            group["weight_decay"] = decay
    # Some optimizers round at random, and some compile their step for every shape
    eagerly = torch.compiler.set_stance("force_eager") if hasattr(torch.compiler, "set_stance") else nullcontext()
    with eagerly, torch.random.fork_rng([p.device for p in weights[:1] if p.is_cuda]):
        for _ in range(PROBE_STEPS):
            for p in weights:
                p.grad = scale * draw(p, 1e-3) + penalty * p.detach()
            split = SplitGroups(small, factors, [False] * len(groups))
            small.step()
            split.restore()
            if not split.is_consistent():
                raise ValueError("it stores values in its parameter groups that depend on the learning rate")
    moves = [[(p.detach() - start[p]).flatten().cpu() for p in group["params"]] for group in groups]
    return [torch.nn.utils.rnn.pad_sequence(rows, batch_first=True) if rows else torch.zeros(0, 1) for rows in moves]


def _alternating(factor: float, count: int) -> list[float]:
    """Return unequal factors, which show optimizers that treat the tensors of a group as a whole."""
    return [1.0 if position % 2 else factor for position in range(count)]


def _like(old: Any, value: float) -> Any:
    return torch.full_like(old, value) if isinstance(old, Tensor) else value


def _is_near(actual: Tensor, expected: Tensor) -> bool:
    return bool((actual - expected).norm() <= TOLERANCE * expected.norm())


def _refuse(optimizer: object, reason: str, cause: Exception | None = None) -> NoReturn:
    raise ValueError(
        f"rescale_updates=True does not support {type(optimizer).__name__}: {reason}. Pass rescale_updates=False"
    ) from cause
