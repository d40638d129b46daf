"""Wrap an optimizer, so that scripts, schedulers and frameworks can use the wrapper in its place."""

import copy
import inspect
import logging
from collections.abc import Callable
from types import MethodType
from typing import Any, cast

import torch

log = logging.getLogger(__name__)


# What the wrapper keeps for itself. A fused optimizer that saw GradScaler's attributes would unscale a second time
OWN = {"optimizer", "algorithm", "participant", "has_overflowed", "grad_scale", "found_inf"}


def _of_the_wrapped(name: str) -> property:
    """Return a property that is an attribute of the wrapped optimizer."""
    return property(lambda self: getattr(self.optimizer, name), lambda self, new: setattr(self.optimizer, name, new))


class _Fallback:
    """An attribute of the wrapped optimizer, with a method of the wrapper as its default."""

    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method

    def __get__(self, wrapper: Any, _owner: type) -> Any:
        if wrapper is None:
            return self._method
        return getattr(wrapper.optimizer, self._method.__name__, MethodType(self._method, wrapper))


def unless_wrapped_has_it[Method: Callable[..., Any]](method: Method) -> Method:
    """Decorate a method of a `Wrapper`, so that it does not hide the wrapped optimizer's attribute of that name."""
    return cast(Method, _Fallback(method))


class Wrapper(torch.optim.Optimizer):
    """Has the parameters, the state and every other attribute of the optimizer that it wraps."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        # The base class's __init__ is not called: it would make parameter groups and a state of its own
        self.optimizer = optimizer

    def __repr__(self) -> str:
        return f"DecentralizedOptimizer({self.optimizer!r}, topology={self.algorithm.topology!r})"

    def __getattr__(self, name: str) -> Any:
        """Forward to the wrapped optimizer: schedule-free's train() and eval(), for instance."""
        if name == "optimizer" or name.startswith("__"):  # `optimizer` is not set yet in __init__, or in a copy
            raise AttributeError(name)
        return getattr(self.optimizer, name)

    def __setattr__(self, name: str, value: Any) -> None:
        """Set attributes on the wrapped optimizer, whose update reads them."""
        if self._owns(name):
            super().__setattr__(name, value)
        else:
            setattr(self.optimizer, name, value)

    def __delattr__(self, name: str) -> None:
        if self._owns(name):
            super().__delattr__(name)
        else:
            delattr(self.optimizer, name)

    def _owns(self, name: str) -> bool:
        if name in OWN or name in vars(self) or "optimizer" not in vars(self):
            return True
        if hasattr(type(self), name):
            return not isinstance(inspect.getattr_static(type(self), name), _Fallback)
        return name.startswith("_") and (name == "_step_supports_amp_scaling" or name not in vars(self.optimizer))

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the wrapped optimizer in place of this one, whose exchange belongs to this process."""
        return _itself, (self.optimizer,)

    def __deepcopy__(self, memo: dict[int, Any]) -> torch.optim.Optimizer:
        return copy.deepcopy(self.optimizer, memo)

    def register_step_pre_hook(self, hook: Any) -> Any:
        return self.optimizer.register_step_pre_hook(hook)

    def register_step_post_hook(self, hook: Any) -> Any:
        return self.optimizer.register_step_post_hook(hook)

    # Scripts and schedulers read and replace these, and so may the wrapped optimizer
    param_groups: Any = _of_the_wrapped("param_groups")
    state: Any = _of_the_wrapped("state")
    defaults: Any = _of_the_wrapped("defaults")


def _itself(optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
    """Pickles name this function."""
    log.warning(
        "a DecentralizedOptimizer that was saved whole is loaded as a plain %s, which averages nothing: wrap it again",
        type(optimizer).__name__,
    )
    return optimizer
