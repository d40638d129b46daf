"""Hooks that observe when a model is called or saved. Copies, pickles and compiled graphs do not have them."""

import weakref
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from horovod_dpsgd.pytorch import private

PURPOSE = "see how a model is used"


def before_forward(model: nn.Module, call: Callable[..., None]) -> RemovableHandle:
    """Call `call` with the tuple of positional arguments of each forward pass, and the dictionary of the others."""
    _leave_out_of_copies(private(model, "_forward_pre_hooks", PURPOSE))
    handle = model.register_forward_pre_hook(hook := _Hook(call), with_kwargs=True)
    # In a process that loads a pickle of the model, another hook could get this id, and with it the keywords
    flags = private(model, "_forward_pre_hooks_with_kwargs", PURPOSE)
    flags[handle.id] = hook
    _leave_out_of_copies(flags)
    return handle


def after_gradient(parameter: torch.Tensor, call: Callable[[torch.Tensor], None]) -> RemovableHandle:
    """Call `call` with the parameter's gradient whenever a backward pass has added to it."""

    def hook(p: torch.Tensor) -> None:
        if not torch.compiler.is_compiling() and p.grad is not None:
            call(p.grad)

    handle: RemovableHandle = parameter.register_post_accumulate_grad_hook(hook)
    return handle


def after_state_dict(
    model: nn.Module, taken: Callable[[dict[str, Any]], bool], pickled: Callable[[], None]
) -> RemovableHandle:
    """Call `taken` with each state dict of the model. If it returns True, call `pickled` when that dict is saved."""

    def mark(state: dict[str, Any], prefix: str, metadata: dict[str, Any]) -> None:
        if taken(state) and hasattr(state, "_metadata"):  # a dictionary that the caller has given has none
            state._metadata[prefix[:-1]] = _Metadata(metadata, pickled)

    _leave_out_of_copies(private(model, "_state_dict_hooks", PURPOSE))
    return private(model, "_register_state_dict_hook", PURPOSE)(_Hook(mark))


class _Hook:
    def __init__(self, call: Callable[..., None]) -> None:
        self._call = call

    def __call__(self, module: nn.Module, *arguments: Any) -> None:
        is_tracing = hasattr(torch.jit, "is_tracing") and torch.jit.is_tracing()  # the graph would record the call
        if not (torch.compiler.is_compiling() or is_tracing):
            self._call(*arguments)


class _Metadata(dict[str, Any]):
    """A module's entry in the metadata of a state dict. In copies and pickles it is an ordinary one."""

    def __init__(self, entries: dict[str, Any], pickled: Callable[[], None]) -> None:
        super().__init__(entries)
        self._pickled = pickled

    def __deepcopy__(self, memo: object) -> dict[str, Any]:
        return dict(self)

    def __reduce__(self) -> tuple[Any, ...]:
        self._pickled()
        return OrderedDict, (), None, None, iter(self.items())


def _leave_out_of_copies(hooks: OrderedDict[int, Any]) -> None:
    """Exclude this module's hooks from copies and pickles of a model's `hooks` dictionary.

    torch.compile(fullgraph=True) and torch.jit.script accept none. The dictionary itself must stay, because the handles
    of other hooks refer to it. Both copy and pickle ask an object, and not just its class, for `__reduce_ex__`.
    """
    reference = weakref.ref(hooks)

    def reduce(protocol: int) -> tuple[Any, ...]:
        others = [(key, hook) for key, hook in (reference() or {}).items() if not isinstance(hook, _Hook)]
        return OrderedDict, (), None, None, iter(others)

    hooks.__reduce_ex__ = reduce  # type: ignore[method-assign, assignment]
