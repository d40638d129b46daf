"""Look into an optimizer: the order of its step hooks, and a small copy of it for trial steps."""

from __future__ import annotations

import copy
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from horovod_dpsgd.pytorch import private

SIDE = 8  # the largest dimension of a miniature's parameters


def class_of_step(optimizer: Optimizer) -> type:
    """Return the class that defines the optimizer's `step`."""
    # PyTorch stores a wrapper of the inherited `step` in every subclass, so `vars` would always name the subclass
    step = type(optimizer).step
    owners = (kind for kind in type(optimizer).__mro__ if step.__qualname__ == f"{kind.__qualname__}.step")
    return next((kind for kind in owners if kind.__module__ == step.__module__), type(optimizer))


@contextmanager
def inside_step_hooks(optimizer: Optimizer, before: Callable[[], None], after: Callable[[], None]) -> Iterator[None]:
    """Call `before` and `after` around the optimizer's step in the block, where its own step hooks cannot see them.

    Both may be called more than once.
    """
    if not any(getattr(optimizer, f"_optimizer_step_{when}_hooks", ()) for when in ("pre", "post")):
        before()
        yield
        return
    first = optimizer.register_step_post_hook(lambda *_: after())
    with first, optimizer.register_step_pre_hook(lambda *_: before()):
        private(optimizer, "_optimizer_step_post_hooks", "rescale updates").move_to_end(first.id, last=False)
        yield


def miniature(optimizer: Optimizer) -> Optimizer:
    """Return a copy of the optimizer without state and hooks, with small float32 parameters in place of its own."""
    memo: dict[int, Any] = {}
    for p in (p for group in optimizer.param_groups for p in group["params"]):
        shape = [min(size, SIDE) for size in p.shape]
        memo[id(p)] = nn.Parameter(torch.zeros(shape, dtype=torch.float32, device=p.device))
    return _copy(optimizer, memo)


def _copy(optimizer: Optimizer, memo: dict[int, Any]) -> Optimizer:
    """Copy attribute by attribute: `Optimizer.__getstate__` would drop all but three."""
    small = memo[id(optimizer)] = object.__new__(type(optimizer))
    # A learning rate scheduler sets `step` to a function that steps the original
    attributes = {name: value for name, value in vars(optimizer).items() if name != "step"}
    for name, value in attributes.items():
        if name.startswith("_optimizer_") and name.endswith("_hooks"):
            memo[id(value)] = OrderedDict()
        elif name == "state":  # flags are options, such as which tensors Muon leaves to Adam
            flags = {memo[id(p)]: _flags(state) for p, state in value.items() if id(p) in memo}
            memo.setdefault(id(value), defaultdict(dict, flags))
        elif isinstance(value, Optimizer) and id(value) not in memo:
            _copy(value, memo)
    vars(small).update(copy.deepcopy(attributes, memo))
    return small


def _flags(state: dict[str, Any]) -> dict[str, bool]:
    return {key: value for key, value in state.items() if isinstance(value, bool)}
