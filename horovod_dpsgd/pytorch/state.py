"""Helpers that depend on how PyTorch saves and loads the state of an optimizer."""

import inspect
import sys
import threading
import traceback
from collections import OrderedDict
from collections.abc import Iterable, Mapping
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from horovod_dpsgd.pytorch.optimizers import parameters_of
from horovod_dpsgd.system.instances import instances_of

WRAPPERS = ("_orig_mod", "module", "_checkpoint_wrapped_module")  # in the names of tensors


def is_called_by_dcp() -> bool:
    """Return whether `torch.distributed.checkpoint` (DCP) is among the callers. It has no hook that would say so."""
    modules = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(inspect.currentframe()))
    return any(str(module).startswith("torch.distributed.checkpoint.") for module in modules)


def wait_for_staging() -> None:
    """Wait until DCP's `async_save` has finished copying tensors in the background.

    Nothing lists the stagers that a script has made, so they are looked for among all objects, if a thread pool runs.
    """
    kind = getattr(sys.modules.get("torch.distributed.checkpoint.staging"), "DefaultStager", None)
    if kind and any(thread.name.startswith("ThreadPoolExecutor") for thread in threading.enumerate()):
        for stager in instances_of(kind):
            stager.synchronize_staging()


def own_names(saved: Iterable[str], own: Iterable[str]) -> dict[str, str]:
    """Map saved names of tensors to a model's own, to which torch.compile, DDP and checkpoint_wrapper add words."""

    def bare(name: str) -> tuple[str, ...]:
        return tuple(word for word in name.split(".") if word not in WRAPPERS)

    known = set(own)
    by_bare = {bare(name): name for name in known}
    return {name: name if name in known else by_bare.get(bare(name), name) for name in saved}


def with_metadata(state: Any, own: Any) -> Any:
    """Return a saved `state` with the `_metadata` of `own`, the current state of its object. No tensor is copied.

    A module's `state_dict()` notes the versions of its parts in that attribute, which most copies and messages lose.
    Some modules, such as MNASNet, then refuse the weights, and others take them for those of an old layout.
    """
    if hasattr(state, "_metadata"):
        return state
    if isinstance(state, dict) and hasattr(own, "_metadata"):
        return _labelled(state, own._metadata)
    if type(state) is dict and isinstance(own, dict):  # it may hold the state of a module
        return {key: with_metadata(value, own.get(key)) for key, value in state.items()}
    if type(state) in (list, tuple) and isinstance(own, list | tuple) and len(state) == len(own):
        return type(state)(map(with_metadata, state, own, strict=False))
    return state


def with_versions(weights: Mapping[str, Any], model: nn.Module) -> dict[str, Any]:
    """Return weights to save for `model`, with that part of its `_metadata` which `weights_only` is sure to load."""
    modules = model.named_modules(remove_duplicate=False)
    return _labelled(weights, {name: {"version": module._version} for name, module in modules})


def _labelled(weights: Mapping[str, Any], metadata: Mapping[str, Any]) -> dict[str, Any]:
    result = OrderedDict(weights)
    vars(result)["_metadata"] = metadata
    return result


def by_number(optimizer: torch.optim.Optimizer, state: dict[str, Any]) -> dict[int, Tensor]:
    """Return the optimizer's parameters, by the numbers that they have in a state dict."""
    numbers = (number for group in state.get("param_groups", ()) for number in group["params"])
    return dict(zip(numbers, parameters_of(optimizer), strict=False))


def load_unrounded(optimizer: torch.optim.Optimizer, state: dict[str, Any], inner: torch.optim.Optimizer) -> None:
    """Load a state dict whose tensors keep their types. PyTorch rounds float32 moments of 16-bit weights to 16 bits.

    Args:
        inner: The optimizer whose groups the step uses: `optimizer` itself, or the one that it loads the state into.
    """
    before = list(inner.param_groups)
    with getattr(torch.optim, "preserve_state_dtype_on_load", nullcontext)():
        optimizer.load_state_dict(state)
    for old, new in zip(before, inner.param_groups, strict=False):
        for key, own in old.items():  # a script may go on changing a hyperparameter that is a tensor in place
            if isinstance(own, Tensor) and isinstance(new.get(key), Tensor) and own.tolist() == new[key].tolist():
                new[key] = own
    for number, p in by_number(optimizer, state).items():  # for releases without that switch
        loaded = optimizer.state.get(p, {})
        for key, saved in state.get("state", {}).get(number, {}).items():
            if type(saved) is type(loaded.get(key)) is Tensor and saved.dtype != loaded[key].dtype:
                loaded[key] = saved.to(loaded[key].device)


def non_persistent_buffers(model: nn.Module) -> list[Tensor | None]:
    """Return the buffers that the model's state dict leaves out."""
    return [module._buffers.get(name) for module in model.modules() for name in module._non_persistent_buffers_set]
