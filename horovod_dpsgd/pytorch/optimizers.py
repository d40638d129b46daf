"""Look into an optimizer: its tensors, the order of its step hooks, and a small copy of it for trial steps."""

import copy
import random
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib import import_module
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.overrides import TorchFunctionMode

from horovod_dpsgd.pytorch import private

SIDE = 128  # a miniature's matrices have at most this many rows: some optimizers keep a state only for large ones
MAX_DEPTH = 12  # of `tensors_in`, since objects may refer to themselves

Place = tuple[str, ...]  # the attribute names and keys that lead from an optimizer to a tensor, without indices


def parameters_of(optimizer: Optimizer) -> list[Tensor]:
    return [p for group in optimizer.param_groups for p in group["params"]]


def tensors_in(
    thing: Any, place: Place = (), owner: Tensor | None = None, depth: int = 0
) -> Iterator[tuple[Place, Tensor | None, Tensor]]:
    """Yield all tensors in an optimizer and in those inside it, after their place and the parameter that owns them."""
    if isinstance(thing, Tensor):
        yield place, owner, thing
    elif depth < MAX_DEPTH and isinstance(thing, Optimizer | dict):
        for key, value in (thing if isinstance(thing, dict) else vars(thing)).items():
            longer = (*place, key) if isinstance(key, str) else place
            yield from tensors_in(value, longer, key if isinstance(key, Tensor) else owner, depth + 1)
    elif depth < MAX_DEPTH and isinstance(thing, list | tuple):
        for value in thing:
            yield from tensors_in(value, place, owner, depth + 1)


def class_of_step(optimizer: Optimizer) -> type:
    """Return the class that defines the optimizer's `step`."""
    # PyTorch stores a wrapper of the inherited `step` in every subclass, so `vars` would always name the subclass
    step = getattr(type(optimizer), "step", None)
    kinds = type(optimizer).__mro__
    owners = (kind for kind in kinds if getattr(step, "__qualname__", None) == f"{kind.__qualname__}.step")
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


@contextmanager
def step_hooks_called_by(call: Callable[..., Any], optimizers: Iterable[object]) -> Iterator[None]:
    """Inside the block each global step hook, and each of these optimizers, runs as `call(hook, *arguments)`."""
    owners: list[tuple[object, str]] = [(import_module("torch.optim.optimizer"), "_global_optimizer")]
    owners += [(optimizer, "_optimizer_step") for optimizer in optimizers]
    tables = [getattr(owner, f"{prefix}_{when}_hooks", {}) for owner, prefix in owners for when in ("pre", "post")]
    hooks = [(table, key, hook) for table in tables for key, hook in table.items()]
    for table, key, hook in hooks:
        table[key] = partial(call, hook)
    try:
        yield
    finally:
        for table, key, hook in hooks:
            if key in table:
                table[key] = hook


def miniature(optimizer: Optimizer, keeps_state: bool = False) -> Optimizer:
    """Return a copy of the optimizer without hooks, with small float32 parameters, and zeros for large tensors."""
    models = [value for value in vars(optimizer).values() if isinstance(value, nn.Module)]
    held = [t for *_, t in tensors_in([optimizer, *(model.state_dict(keep_vars=True) for model in models)])]
    memo: dict[int, Any] = {id(t): _small(t, t.dtype) for t in held if t.numel() > SIDE**2}
    memo |= {id(p): nn.Parameter(_small(p, torch.float32)) for p in parameters_of(optimizer)}
    return _copy(optimizer, memo, keeps_state)


def _small(t: Tensor, dtype: torch.dtype) -> Tensor:
    shape = [min(size, SIDE) for size in t.shape] if t.numel() > SIDE**2 else t.shape
    return torch.zeros(shape, dtype=dtype, device=t.device)


def _copy(optimizer: Optimizer, memo: dict[int, Any], keeps_state: bool) -> Optimizer:
    """Copy attribute by attribute: `Optimizer.__getstate__` would drop all but three."""
    small = memo[id(optimizer)] = object.__new__(type(optimizer))
    # A learning rate scheduler sets `step` to a function that steps the original
    attributes = {name: value for name, value in vars(optimizer).items() if name != "step"}
    for name, value in attributes.items():
        if name.startswith("_optimizer_") and name.endswith("_hooks"):
            memo[id(value)] = OrderedDict()
        elif name == "state" and not keeps_state:  # flags are options, such as which tensors Muon leaves to Adam
            flags = memo.setdefault(id(value), defaultdict(dict))
            for p in (p for p in value if isinstance(p, Tensor) and id(p) in memo):
                flags[memo[id(p)]] = {key: flag for key, flag in value[p].items() if isinstance(flag, bool)}
        elif isinstance(value, Optimizer) and id(value) not in memo:
            _copy(value, memo, keeps_state)
    vars(small).update(copy.deepcopy(attributes, memo))
    return small


@contextmanager
def isolated(optimizer: Optimizer) -> Iterator[TorchFunctionMode]:
    """Keep a `miniature` from global hooks and random numbers. Yields a mode that keeps it from the weights."""
    weights = parameters_of(optimizer)
    hooks = import_module("torch.optim.optimizer")
    live = set(map(id, weights))

    class Guard(TorchFunctionMode):
        def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            if not live.isdisjoint(map(id, args[0] if args and isinstance(args[0], list | tuple) else args)):
                raise RuntimeError("the copy still uses the model's weights")  # through a function that it holds
            return function(*args, **kwargs or {})

    with ExitStack() as stack:
        for name in ("_global_optimizer_pre_hooks", "_global_optimizer_post_hooks"):
            stack.callback(setattr, hooks, name, private(hooks, name, "take trial steps"))
            setattr(hooks, name, OrderedDict())  # not cleared, since one of these hooks may be the caller
        stack.callback(random.setstate, random.getstate())
        stack.callback(np.random.set_state, np.random.get_state())
        stack.enter_context(torch.random.fork_rng([p.device for p in weights[:1] if p.is_cuda]))
        torch.default_generator.manual_seed(0)
        if hasattr(torch.compiler, "set_stance"):  # some optimizers compile their step for every shape
            stack.enter_context(torch.compiler.set_stance("force_eager"))
        yield Guard()


@contextmanager
def without_learning_rate(optimizer: Optimizer) -> Iterator[None]:
    """Inside the block the learning rate of every group is zero."""
    rates = [(group, group["lr"]) for group in optimizer.param_groups]
    for group, rate in rates:
        group["lr"] = rate * 0  # it may be a tensor
    try:
        yield
    finally:
        for group, rate in rates:
            group["lr"] = rate
