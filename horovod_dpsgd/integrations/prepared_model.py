"""The model that `DecentralizedAccelerator.prepare` returns, for scripts that expect a wrapper and those that do not.

It has the `module` and `no_sync` of DistributedDataParallel (DDP). In everything else it is the model itself: a second
object with the same `__dict__`, of a subclass of the model's class. Unlike an object that forwards attributes, that
also suits tracers and compilers. Training does not depend on which of the two a script calls.
"""

import copy
import functools
import operator
from collections import OrderedDict
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple, NoReturn

import torch
from torch import nn
from torch.nn.modules.utils import consume_prefix_in_state_dict_if_present
from torch.utils import _pytree as pytree

PREFIX = "module."  # of the keys in DDP's state dict


def _refuse_join(*_args: Any, **_kwargs: Any) -> NoReturn:
    raise RuntimeError("DPSGD does not use DDP's Join: call optimizer.join() after the last batch of an epoch")


def _ignore(*_args: Any, **_kwargs: Any) -> None:
    """Stands for a setting of DDP that has no effect here."""


class Parts(NamedTuple):
    """What a `PreparedModel` is made of.

    Attributes:
        placed: The model, which accelerate may have compiled.
        module: The same, as the script has made it.
        no_sync, register_comm_hook: DDP's methods.
    """

    placed: nn.Module
    module: nn.Module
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


class _State(OrderedDict[str, Any]):
    """A state dict that also answers to DDP's keys. timm's ModelEma asks for these if a model has a `module`."""

    def __missing__(self, key: str) -> Any:
        name = str(key).removeprefix(PREFIX)
        if name not in self:
            raise KeyError(key)
        return self[name]

    def __reduce__(self) -> tuple[Any, ...]:
        """In copies and pickles it is an ordinary one, which loads without this library."""
        return OrderedDict, *super().__reduce__()[1:]


# Otherwise PyTorch would take it for a leaf
pytree.register_pytree_node(
    _State,
    lambda state: (list(state.values()), list(state)),
    lambda values, keys: OrderedDict(zip(keys, values, strict=True)),
    flatten_with_keys_fn=lambda state: ([(pytree.MappingKey(k), v) for k, v in state.items()], list(state)),
)


class PreparedModel:
    """The first base of a prepared model's class.

    It is no instance of DDP, whose names begin with "module.". torch.distributed.checkpoint and scripts rely on that.
    """

    _dpsgd_parts: Parts

    def __init_subclass__(cls) -> None:
        """Hide the subclass from the model's class, which may keep a register of them."""

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        """`type(model)(...)` makes an ordinary model."""
        return cls.__bases__[-1](*args, **kwargs)

    @property
    def __class__(self) -> Any:
        return type(self)  # torch.compile insists on that

    @__class__.setter
    def __class__(self, kind: Any) -> None:
        """Change the class of the model too, unless the new one is derived from this object's."""
        if not issubclass(kind, PreparedModel):
            self._dpsgd_parts.placed.__class__ = kind
            kind = _derived(kind)
        vars(object)["__class__"].__set__(self, kind)

    def __getattr__(self, name: str) -> Any:
        try:
            return super().__getattr__(name)  # type: ignore[misc]
        except AttributeError:
            if name in ("module", "no_sync", "register_comm_hook"):
                return getattr(self._dpsgd_parts, name)
            if name in OF_DDP:
                return OF_DDP[name]
            raise

    def state_dict(self, *args: Any, **kwargs: Any) -> Any:
        """Return the model's state, as a `_State` unless the caller or the model has chosen another dictionary."""
        state = self._dpsgd_parts.placed.state_dict(*args, **kwargs)
        if args or kwargs.get("destination") is not None or type(state) is not OrderedDict:
            return state
        result = _State(state)
        vars(result).update(vars(state))
        return result

    def load_state_dict(self, state_dict: Mapping[str, Any], *args: Any, **kwargs: Any) -> Any:
        """Load a state of the model, or one that DDP has saved."""
        if not (state_dict and all(key.startswith(PREFIX) for key in state_dict)):
            return self._dpsgd_parts.placed.load_state_dict(state_dict, *args, **kwargs)
        renamed: Any = copy.copy(state_dict)
        if hasattr(renamed, "_metadata"):  # whose keys are renamed too
            renamed._metadata = copy.copy(renamed._metadata)
        consume_prefix_in_state_dict_if_present(renamed, PREFIX)
        return self._dpsgd_parts.module.load_state_dict(renamed, *args, **kwargs)

    def __copy__(self) -> nn.Module:
        return copy.copy(self._dpsgd_parts.placed)

    def __deepcopy__(self, memo: dict[int, Any]) -> nn.Module:
        parts = self._dpsgd_parts
        return wrap(Parts(copy.deepcopy(parts.placed, memo), copy.deepcopy(parts.module, memo)))

    def __reduce_ex__(self, _protocol: object) -> tuple[Any, ...]:
        """Pickle the model itself, so that it loads without this library."""
        return operator.getitem, ([self._dpsgd_parts.placed], 0)

    def __prepare_scriptable__(self) -> nn.Module:
        """Called by `torch.jit.script`."""
        return self._dpsgd_parts.module

    def __eq__(self, other: object) -> bool:
        return other is self or other is self._dpsgd_parts.placed

    def __hash__(self) -> int:
        return hash(self._dpsgd_parts.placed)


@functools.cache
def _derived(kind: type) -> type:
    attributes = {"__slots__": ("_dpsgd_parts",), "__module__": kind.__module__, "__qualname__": kind.__qualname__}
    return type(kind.__name__, (PreparedModel, kind), attributes)


def wrap(parts: Parts) -> nn.Module:
    """Return a `PreparedModel`. Graphs, and a model that has a `module` of its own, stay as they are."""
    is_script = isinstance(parts.module, getattr(torch.jit, "ScriptModule", ()))  # PyTorch is removing it
    is_graph = isinstance(parts.module, torch.fx.GraphModule)  # which keeps its code in its class
    if is_script or is_graph or hasattr(parts.module, "module"):
        return parts.placed
    kind: type = type(parts.placed)
    prepared: nn.Module = object.__new__(_derived(kind))
    object.__setattr__(prepared, "__dict__", parts.placed.__dict__)
    object.__setattr__(prepared, "_dpsgd_parts", parts)
    return prepared


def without_wrapper(model: nn.Module, keeps_compiled: bool = False) -> nn.Module:
    """Return the model inside a `PreparedModel`, or any other model as it is."""
    if not isinstance(model, PreparedModel):
        return model
    return model._dpsgd_parts.placed if keeps_compiled else model._dpsgd_parts.module
