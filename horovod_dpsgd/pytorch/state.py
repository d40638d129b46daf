"""How PyTorch saves and loads the state of an optimizer."""

from __future__ import annotations

import inspect
import traceback
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor


def is_called_by_dcp() -> bool:
    """Return whether `torch.distributed.checkpoint` (DCP) is among the callers. It has no hook that would say so."""
    modules = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(inspect.currentframe()))
    return any(str(module).startswith("torch.distributed.checkpoint.") for module in modules)


def by_number(optimizer: torch.optim.Optimizer, state: dict[str, Any]) -> dict[int, Tensor]:
    """Return the optimizer's parameters, by the numbers that they have in a state dict."""
    numbers = (number for group in state.get("param_groups", ()) for number in group["params"])
    return dict(zip(numbers, (p for group in optimizer.param_groups for p in group["params"]), strict=False))


def load_unrounded(optimizer: torch.optim.Optimizer, state: dict[str, Any]) -> None:
    """Load a state dict whose tensors keep their types. PyTorch rounds float32 moments of 16-bit weights to 16 bits."""
    with getattr(torch.optim, "preserve_state_dtype_on_load", nullcontext)():
        optimizer.load_state_dict(state)
    for number, p in by_number(optimizer, state).items():  # for releases without that switch
        loaded = optimizer.state.get(p, {})
        for key, saved in state.get("state", {}).get(number, {}).items():
            if type(saved) is type(loaded.get(key)) is Tensor and saved.dtype != loaded[key].dtype:
                loaded[key] = saved.to(loaded[key].device)
