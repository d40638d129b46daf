"""The model that `DecentralizedAccelerator.prepare` returns, for scripts that expect a wrapper and those that do not.

It has the `module` and `no_sync` of DistributedDataParallel (DDP). In everything else it is the model itself: a second
object with the same `__dict__`, of a subclass of the model's class. Unlike an object that forwards attributes, that
also suits tracers and compilers.

`hasattr(model, "module")` is false, although `model.module` works. Scripts ask that to learn whether the names of the
parameters begin with "module.", and here they do not.
"""

import copy
import dis
import functools
import inspect
import operator
import sys
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, NamedTuple, NoReturn

import torch
from torch import nn
from torch.nn.modules.utils import consume_prefix_in_state_dict_if_present

from horovod_dpsgd.integrations.accelerate import stand_in

PREFIX = "module."  # of the keys in DDP's state dict


def _refuse_join(*_args: Any, **_kwargs: Any) -> NoReturn:
    raise RuntimeError("DPSGD does not use DDP's Join: call optimizer.join() after the last batch of an epoch")


def _ignore(*_args: Any, **_kwargs: Any) -> None:
    """Stands for a setting of DDP that has no effect here."""


@dataclass
class Use:
    """What a script does with the prepared models of an accelerator.

    Attributes:
        is_trained: Whether it has called one in training mode, called `accelerator.backward`, or prepared an optimizer.
            Until then, backward passes are each rank's own, as those through the model inside DDP are.
        is_stepped: Whether a plain optimizer updates one. Without any optimizer, some ranks may run more passes.
    """

    is_trained: bool = False
    is_stepped: bool = False


class Parts(NamedTuple):
    """What a `PreparedModel` is made of.

    Attributes:
        placed: The model, which accelerate may have compiled.
        module: The same, as the script has made it.
        use: Where a call in training mode is noted.
        no_sync, register_comm_hook: DDP's methods.
    """

    placed: nn.Module
    module: nn.Module
    use: Use
    no_sync: Callable[[], AbstractContextManager[None]] = nullcontext
    register_comm_hook: Callable[..., None] = _ignore


# With the fields of `Parts`, these are DDP's attributes. A model's own ones of these names come first
OF_DDP = {
    "require_backward_grad_sync": True,
    "require_forward_param_sync": True,
    "_set_static_graph": _ignore,
    "join": _refuse_join,
    "join_hook": _refuse_join,
}


def _is_dotted_access() -> bool:
    """Return whether `__getattr__` was called for `model.name`, rather than by `hasattr` or `getattr`."""
    if torch.compiler.is_compiling():  # which has no frames
        return True
    frame = sys._getframe(1)
    while frame.f_code.co_name == "__getattr__" and frame.f_back:  # a compiled model forwards it
        frame = frame.f_back
    # In a function with many names, the instruction has a prefix
    operations = (dis.opname[code] for code in frame.f_code.co_code[frame.f_lasti :: 2])
    return next(name for name in operations if name != "EXTENDED_ARG") in ("LOAD_ATTR", "LOAD_METHOD")


class _Copyable(NamedTuple):
    """Its deep copy is a prepared model. Its pickle is the model, which loads without this library."""

    parts: Parts

    def __deepcopy__(self, memo: dict[int, Any]) -> nn.Module:
        return wrap(Parts(copy.deepcopy(self.parts.placed, memo), copy.deepcopy(self.parts.module, memo), Use()))

    def __reduce__(self) -> tuple[Any, ...]:
        return operator.getitem, ([self.parts.placed], 0)


class PreparedModel:
    """The first base of a prepared model's class.

    It is no instance of DDP, whose names begin with "module.". torch.distributed.checkpoint and scripts rely on that.
    """

    _dpsgd_parts: Parts
    __deepcopy__ = None  # a compiled model would take that method for its own. Deep copies use `__reduce_ex__`

    def __init_subclass__(cls) -> None:
        """Hide the subclass from the model's class, which may keep a register of them."""

    @property
    def __class__(self) -> Any:
        return type(self)  # torch.compile insists on that

    @__class__.setter
    def __class__(self, kind: Any) -> None:
        """Change the class of the model too."""
        kind = stand_in.original(kind)
        self._dpsgd_parts.placed.__class__ = kind
        vars(object)["__class__"].__set__(self, _derived(kind))

    def __getattr__(self, name: str) -> Any:
        try:
            return super().__getattr__(name)  # type: ignore[misc]
        except AttributeError:
            if name in ("no_sync", "register_comm_hook") or (name == "module" and _is_dotted_access()):
                return getattr(self._dpsgd_parts, name)
            if name in OF_DDP:
                return OF_DDP[name]
            raise

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling():
            _follow_class(self)
            _note_call(self._dpsgd_parts)
        elif not torch.compiler.is_exporting():  # reading the slot `_dpsgd_parts` can make an export fail
            _note_call(self._dpsgd_parts)
        return super().__call__(*args, **kwargs)  # type: ignore[misc]

    def apply(self, *args: Any, **kwargs: Any) -> Any:
        """The function gets the model itself, since it may ask for the exact type."""
        placed = self._dpsgd_parts.placed
        kind = type(placed)
        # The class's `apply`, because one that a script has set on the object may call this method
        result = inspect.getattr_static(kind, "apply").__get__(placed, kind)(*args, **kwargs)
        _follow_class(self)
        return self if result is placed else result

    def load_state_dict(self, state_dict: Mapping[str, Any], *args: Any, **kwargs: Any) -> Any:
        """Load a state of the model, or one that DDP has saved."""
        if not (state_dict and all(key.startswith(PREFIX) for key in state_dict)):
            return super().load_state_dict(state_dict, *args, **kwargs)  # type: ignore[misc]
        renamed: Any = copy.copy(state_dict)
        if hasattr(renamed, "_metadata"):  # whose keys are renamed too
            renamed._metadata = copy.copy(renamed._metadata)
        consume_prefix_in_state_dict_if_present(renamed, PREFIX)
        return self._dpsgd_parts.module.load_state_dict(renamed, *args, **kwargs)

    def __copy__(self) -> nn.Module:
        return copy.copy(self._dpsgd_parts.placed)

    def __reduce_ex__(self, _protocol: object) -> tuple[Any, ...]:
        return operator.getitem, ([_Copyable(self._dpsgd_parts)], 0)

    def __prepare_scriptable__(self) -> nn.Module:
        """Called by `torch.jit.script`."""
        return self._dpsgd_parts.module

    def __eq__(self, other: object) -> bool:
        return other is self or other is self._dpsgd_parts.placed

    def __hash__(self) -> int:
        return hash(self._dpsgd_parts.placed)


def _note_call(parts: Parts) -> None:
    """Count a call with gradients in training mode as training."""
    if parts.use.is_trained:  # avoid the assignment, which torch.compile refuses inside `checkpoint()`
        return
    if torch.is_grad_enabled() and parts.module.training:
        parts.use.is_trained = True


def _follow_class(prepared: PreparedModel) -> None:
    """Update the wrapper's class if that of the model has changed, as it does in a parametrization."""
    kind = type(prepared._dpsgd_parts.placed)
    if kind is not stand_in.original(type(prepared)):
        prepared.__class__ = kind


@functools.cache
def _derived(kind: type) -> type:
    return stand_in.derive(PreparedModel, kind, slots=("_dpsgd_parts",))


def wrap(parts: Parts) -> nn.Module:
    """Return a `PreparedModel`. Graphs, and models that have slots or a `module` of their own, stay as they are."""
    is_script = isinstance(parts.module, getattr(torch.jit, "ScriptModule", ()))  # PyTorch is removing it
    is_graph = isinstance(parts.module, torch.fx.GraphModule)  # which keeps its code in its class
    kind: type = type(parts.placed)
    has_slots = any(vars(base).get("__slots__") for base in kind.__mro__)  # which two objects cannot share
    if is_script or is_graph or has_slots or hasattr(parts.module, "module"):
        return parts.placed
    prepared: nn.Module = object.__new__(_derived(kind))
    object.__setattr__(prepared, "__dict__", parts.placed.__dict__)
    object.__setattr__(prepared, "_dpsgd_parts", parts)
    return prepared


def without_wrapper(model: nn.Module, keeps_compiled: bool = False) -> nn.Module:
    """Return the model inside a `PreparedModel`, or any other model as it is."""
    if not isinstance(model, PreparedModel):
        return model
    return model._dpsgd_parts.placed if keeps_compiled else model._dpsgd_parts.module
