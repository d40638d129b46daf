"""Make a subclass that stands in for its base class, when a script takes `type(model)` for the model's own class.

Objects that the script creates from the subclass, and classes that it derives from it, have the base class instead.
"""

from abc import ABCMeta
from typing import Any


class StandIn(ABCMeta):
    """The metaclass of such a subclass. It derives from ABCMeta only so that abstract mixins cause no conflict."""

    def __new__(mcs, name: str, bases: tuple[type, ...], namespace: dict[str, Any], **options: Any) -> Any:
        """Only a script's subclasses get here."""
        return type(name, tuple(map(original, bases)), namespace, **options)

    def __call__(cls, *args: Any, **kwargs: Any) -> Any:
        return original(cls)(*args, **kwargs)

    def __instancecheck__(cls, instance: object) -> bool:
        return type.__instancecheck__(original(cls), instance)

    def __subclasscheck__(cls, subclass: type) -> bool:
        return type.__subclasscheck__(original(cls), subclass)  # ABCMeta's would ask this subclass again

    # torch.nn.utils.parametrize adds properties to an object's class, and in the end restores that class's first base

    def __setattr__(cls, name: str, value: object) -> None:
        type.__setattr__(original(cls) if isinstance(value, property) else cls, name, value)

    def __delattr__(cls, name: str) -> None:
        type.__delattr__(cls if name in vars(cls) else original(cls), name)

    @property
    def __bases__(cls) -> tuple[type, ...]:  # type: ignore[override]
        return original(cls).__bases__


def derive(mixin: type, base: type, slots: tuple[str, ...]) -> type:
    """Return a subclass of both that stands in for `base`. Create its objects with `object.__new__`."""
    metaclass = type("StandIn", (StandIn, type(base)), {})
    namespace = {
        "__module__": base.__module__,
        "__qualname__": base.__qualname__,
        "__slots__": slots,
        "__new__": _new_original,
        "_stands_in_for": base,
    }
    return type.__new__(metaclass, base.__name__, (mixin, base), namespace)


def original(kind: type) -> type:
    """Return the class that `kind` stands in for, or else `kind`."""
    return vars(kind)["_stands_in_for"] if isinstance(kind, StandIn) else kind


def _new_original(kind: type, *args: Any, **kwargs: Any) -> Any:
    """Code that copies an object calls `__new__` without `__init__`."""
    base: Any = original(kind)
    return base.__new__(base, *args, **kwargs)
