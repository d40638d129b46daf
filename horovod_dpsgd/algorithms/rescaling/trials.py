"""Take trial steps with a small copy of an optimizer, to find out how another library's optimizer updates."""

import inspect
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence
from torch.optim import Optimizer

from horovod_dpsgd.algorithms.rescaling.groups import PER_TENSOR_KEYS, SplitGroups
from horovod_dpsgd.pytorch.optimizers import isolated, miniature, parameters_of, tensors_in

LR = 1e-4
NOISE = 1e-3
ELEMENTS = 1024  # of a tensor: enough for a mean over them to be precise
NARROW = 4  # smaller dimensions are kept, because some optimizers treat such tensors as vectors


class Trial(NamedTuple):
    """The result of `trial`. Each tensor of the copy is a row, padded with zeros."""

    moves: Tensor  # from the initial weights, after each step: [steps, tensors, elements]
    signals: Tensor  # the constant part of the gradients: [tensors, elements]
    factors: Tensor  # of the learning rates: [tensors, 1]
    counts: list[int]  # of the tensors in each group
    stand_ins: list[int]  # for each parameter of the original optimizer, the row of a tensor of its kind
    shares_state: list[bool]  # whether each group keeps its tensors' state together, as a stack under the first one


def trial(
    optimizer: Optimizer,
    steps: int,
    noise: float = NOISE,
    signal: float = 0,
    factors: tuple[float, float] = (1, 1),
    decay: float = 0,
    min_decay: float = 0,
    change: float | None = None,
    keeps_state: bool = False,
) -> Trial:
    """Let a new `miniature` of the optimizer take steps. All trials get the same random numbers.

    Args:
        optimizer: The optimizer to copy.
        steps: The number of steps.
        noise: The size of the changing part of the gradients.
        signal: The size of their constant part.
        factors: Multiply the tensors' learning rates. They alternate, which reveals optimizers that treat a group as a
            whole.
        decay: The weight decay.
        min_decay: Its lower bound in the groups that have any.
        change: The size of a change to the weights halfway, when the optimizer has begun to keep any copies of them.
            With one, no tensor is left out, since these copies may be in a list. The rows then hold only a sample.
        keeps_state: As in `miniature`.
    """
    small = miniature(optimizer, keeps_state)
    if change is None:
        stand_ins = _prune(small)
        width = None
    else:
        stand_ins = []
        width = ELEMENTS
    groups = small.param_groups
    weights = parameters_of(small)
    each = [factors[1 - position % 2] for group in groups for position in range(len(group["params"]))]
    for group in groups:
        group["lr"] = torch.full_like(group["lr"], LR) if isinstance(group.get("lr"), Tensor) else LR
        if "weight_decay" in group:
            group["weight_decay"] = max(decay, min_decay if group["weight_decay"] else 0)
    takes_closure = change is not None and "closure" in inspect.signature(small.step).parameters

    def closure() -> Any:
        for p, constant in zip(weights, signals, strict=True):
            p.grad = constant + _noise(p, noise)
        return torch.ones((), device="cpu")

    with isolated(optimizer) as guard:
        if change is not None and hasattr(small, "train"):  # a schedule-free optimizer does not step before this
            small.train()
        for p in weights:
            p.data = _noise(p, 0.05)
        path = [_rows(weights, width)]
        signals = [_noise(p, signal) if signal else p.data * 0 for p in weights]
        for step in range(steps):
            closure()
            split = SplitGroups(small, each, [1] * len(each))
            with guard:
                if takes_closure:
                    small.step(closure)
                else:
                    small.step()
            split.restore()
            if not split.is_consistent():
                raise ValueError("it stores values in its parameter groups that depend on the learning rate")
            if change is not None and step == steps // 2:
                for p in weights:
                    p.data.add_(_noise(p, change))
            path.append(_rows(weights, width))
    moves = torch.stack(path[1:]) - path[0]
    counts = [len(group["params"]) for group in groups]
    owners = {id(owner) for _, owner, _ in tensors_in(small)}
    shares_state = [len({id(p) in owners for p in group["params"]}) > 1 for group in groups]
    return Trial(moves, _rows(signals, width), moves.new_tensor(each)[:, None], counts, stand_ins, shares_state)


def _prune(small: Optimizer) -> list[int]:
    """Keep two tensors of each kind in a group, with about ELEMENTS elements each. Return the `stand_ins`."""
    stand_ins = []
    count = 0
    for group in small.param_groups:
        kinds: dict[str, list[int]] = {}
        kept: list[int] = []
        for position, p in enumerate(group["params"]):
            wide = [axis for axis, size in enumerate(p.shape) if size >= NARROW][:2]
            side = round(ELEMENTS ** (1 / max(1, len(wide))))
            p.data = p.new_empty([side if axis in wide else min(size, NARROW - 1) for axis, size in enumerate(p.shape)])
            similar = kinds.setdefault(f"{p.shape} {getattr(small, 'state', {}).get(p)}", [])
            if len(similar) < 2:
                similar.append(count + len(kept))
                kept.append(position)
            stand_ins.append(similar[0])
        group |= {key: [group[key][i] for i in kept] for key in PER_TENSOR_KEYS if key in group}
        count += len(kept)
    return stand_ins


def _noise(like: Tensor, size: float) -> Tensor:
    return (size * torch.randn(like.shape, device="cpu")).to(like)


def _rows(tensors: list[Tensor], width: int | None) -> Tensor:
    return pad_sequence([t.detach().flatten()[:width].cpu() for t in tensors], batch_first=True)
