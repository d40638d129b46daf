"""A hook that tells when a forward pass in training mode begins."""

from __future__ import annotations

import weakref
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, cast

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle


class ForwardHook:
    """Calls the method `begin` before forward passes of `model` in training mode, while it is added.

    It does not keep the method's object alive.
    """

    def __init__(self, begin: Callable[[], None], model: nn.Module) -> None:
        self._begin = weakref.WeakMethod(begin)
        self._model = model
        self._handle: RemovableHandle | None = None

    def __call__(self, module: nn.Module, inputs: Any) -> None:
        if torch.compiler.is_compiling() or torch.jit.is_tracing() or _is_captured_by_cuda():
            return  # what `begin` does must not become part of a recorded forward pass
        begin = self._begin()
        if begin is not None and module.training and torch.is_grad_enabled():
            begin()

    @property
    def is_added(self) -> bool:
        return self._handle is not None

    def add(self) -> None:
        self._handle = self._model.register_forward_pre_hook(self)
        _leave_out_of_copies(cast("OrderedDict[int, Any]", self._model._forward_pre_hooks))

    def remove(self) -> None:
        if self._handle is not None:
            self._handle.remove()
            self._handle = None


def _leave_out_of_copies(hooks: OrderedDict[int, Any]) -> None:
    """Let copies and pickles of a model's `hooks` be without any ForwardHook.

    torch.compile(fullgraph=True) and torch.jit.script accept none. The dictionary itself must stay, because the handles
    of other hooks refer to it. Both copy and pickle ask an object, and not just its class, for `__reduce_ex__`.
    """
    reference = weakref.ref(hooks)

    def reduce(protocol: int) -> tuple[Any, ...]:
        others = [(key, hook) for key, hook in (reference() or {}).items() if not isinstance(hook, ForwardHook)]
        return OrderedDict, (), None, None, iter(others)

    hooks.__reduce_ex__ = reduce  # type: ignore[method-assign, assignment]


def _is_captured_by_cuda() -> bool:
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()
