"""Patches for what PyTorch has no hooks for: recording losses, noticing saved files, and reshuffling the data."""

import functools
from collections.abc import Callable
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import torch
from torch import Tensor
from torch.utils.data.distributed import DistributedSampler

Call = Callable[..., Any]
UNSCALED = "_dpsgd_unscaled"


def around(owner: object, name: str, replacement: Call) -> None:
    """Replace a function or method by one that gets the original as its first argument."""
    original = getattr(owner, name)
    setattr(owner, name, functools.wraps(original)(lambda *args, **named: replacement(original, *args, **named)))


class LossRecorder:
    """Collects each loss whose `backward` is called, without GradScaler's factor."""

    def __init__(self) -> None:
        self._passes: list[tuple[Tensor, bool]] = []  # the loss, and whether it is scaled for gradient accumulation
        around(torch.autograd, "backward", self._backward)
        around(torch.amp.GradScaler, "scale", self._scale)

    def take(self) -> Tensor | None:
        """Return the loss of the passes since the last call."""
        if not self._passes:
            return None
        values, parts = zip(*self._passes, strict=True)
        self._passes = []
        return sum(values[1:], values[0]) / (1 if all(parts) else len(values))

    def _backward(self, backward: Call, tensors: Any, grad_tensors: Any = None, *args: Any, **named: Any) -> None:
        if isinstance(tensors, Tensor) and tensors.numel() == 1 and grad_tensors is None:
            loss = getattr(tensors, UNSCALED, tensors)
            # Scripts that accumulate gradients may divide each loss, by the number of passes or of tokens
            is_part = loss.grad_fn is not None and loss.grad_fn.name().startswith(("Div", "Mul"))
            self._passes.append((loss.detach().clone(), is_part))
        backward(tensors, grad_tensors, *args, **named)

    def _scale(self, scale: Call, scaler: torch.amp.GradScaler, outputs: Any) -> Any:
        scaled = scale(scaler, outputs)
        if isinstance(outputs, Tensor) and scaled is not outputs:
            setattr(scaled, UNSCALED, outputs)
        return scaled


def before_saving(note: Callable[[object], None]) -> None:
    """Call `note` with the file of each function that saves weights by compiled code, without Python's `open`."""

    def noted(keyword: str, save: Call, *args: Any, **named: Any) -> Any:
        note(args[1] if len(args) > 1 else named.get(keyword))
        return save(*args, **named)

    around(torch, "save", functools.partial(noted, "f"))
    if find_spec("safetensors"):  # not `save_file`, which modules import by name
        around(import_module("safetensors.torch"), "serialize_file", functools.partial(noted, "filename"))


def reorder_data(seed: int) -> None:
    """Add a number to the seed of every DistributedSampler."""

    def reordered(order: Call, sampler: DistributedSampler[Any]) -> Any:
        sampler.seed += seed
        try:
            return order(sampler)
        finally:
            sampler.seed -= seed

    around(DistributedSampler, "__iter__", reordered)
