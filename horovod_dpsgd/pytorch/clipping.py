"""Change the limit of `torch.nn.utils.clip_grad_norm_` for some parameters. PyTorch has no hook for that.

That function clips by `clip_grads_with_norm_`, which accelerate and Trainer call directly. They may have imported it by
its name, so it is not replaced. It only calls an inner one under `no_grad`, and this module replaces that.
"""

from collections.abc import Callable, Iterable
from functools import cache
from typing import Any

import torch
from torch import Tensor

from horovod_dpsgd.pytorch import private

PURPOSE = "scale the limit of clip_grad_norm_ (scale_clipping=False turns that off)"

# Each returns the factor on the limit if these parameters are its own, and otherwise None
_factors: list[Callable[[list[Tensor]], float | None]] = []


def add(factor: Callable[[list[Tensor]], float | None]) -> None:
    """Let `factor` decide on the limit of each call, until it is removed."""
    _replace_inner_function()
    _factors.append(factor)


def remove(factor: Callable[[list[Tensor]], float | None]) -> None:
    if factor in _factors:
        _factors.remove(factor)


@cache
def _replace_inner_function() -> None:
    public = torch.nn.utils.clip_grads_with_norm_
    while hasattr(private(public, "__wrapped__", PURPOSE), "__wrapped__"):  # another library has wrapped it
        public = private(public, "__wrapped__", PURPOSE)
    original = private(public, "__wrapped__", PURPOSE)

    def scaled(parameters: Tensor | Iterable[Tensor], max_norm: float, *args: Any, **kwargs: Any) -> Any:
        tensors = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        factors = filter(None, (factor(tensors) for factor in _factors))
        return original(tensors, next(factors, 1) * float(max_norm), *args, **kwargs)

    (cell,) = (cell for cell in private(public, "__closure__", PURPOSE) if cell.cell_contents is original)
    cell.cell_contents = scaled
