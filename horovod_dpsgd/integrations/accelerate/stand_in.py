"""Make a subclass that stands in for its base class, when a script takes `type(model)` for the model's own class.

Calling the subclass, deriving from it, assigning to it and pickling it all act on the base class instead.
"""

import copyreg
import inspect
import operator
import sys
from abc import ABCMeta
from collections import defaultdict, deque
from typing import Any

ABSENT = object()
NOT_INHERITED = ("__name__", "__qualname__", "__module__", "__doc__")
# How many assignments to one name can be undone. Without a limit, one in each step would keep all old values alive
NESTED_PATCHES = 8


class StandIn(ABCMeta):
    """The metaclass of such a subclass. It derives from ABCMeta only so that abstract mixins cause no conflict."""

    _dpsgd_original: type
    _dpsgd_replaced: defaultdict[str, deque[object]]  # what assignments have replaced in the base class, by name

    def __new__(mcs, name: str, bases: tuple[type, ...], namespace: dict[str, Any], **options: Any) -> Any:
        """Derive a script's subclass from the base class instead. `derive` bypasses this method."""
        caller = sys._getframe(1).f_globals.get("__name__")
        return type(name, tuple(map(original, bases)), {"__module__": caller} | namespace, **options)

    def __call__(cls, *args: Any, **kwargs: Any) -> Any:
        return original(cls)(*args, **kwargs)

    def __instancecheck__(cls, instance: object) -> bool:
        return type.__instancecheck__(original(cls), instance)

    def __subclasscheck__(cls, subclass: type) -> bool:
        return type.__subclasscheck__(original(cls), subclass)  # ABCMeta's would ask this subclass again

    def __setattr__(cls, name: str, value: object) -> None:
        """Assign to the base class, unless the mixin overrides a method of this name.

        A patch of such a method usually calls the mixin's version, which calls the base's. There it would recurse.
        """
        mixin = cls.__mro__[1]
        if callable(vars(mixin).get(name)):
            type.__setattr__(cls, name, value)
            return
        base = original(cls)
        cls._dpsgd_replaced[name].append(vars(base).get(name, ABSENT))
        setattr(base, name, value)
        if name in NOT_INHERITED:
            type.__setattr__(cls, name, value)

    def __delattr__(cls, name: str) -> None:
        """Undo the last assignment.

        `mock.patch` ends by deleting its patch, and expects the inherited value to reappear. But the patch has replaced
        that value in the base class.
        """
        if name in vars(cls):
            type.__delattr__(cls, name)
            return
        replaced = cls._dpsgd_replaced[name]
        earlier = replaced.pop() if replaced else ABSENT
        if earlier is ABSENT:
            delattr(original(cls), name)
        else:
            setattr(original(cls), name, earlier)

    @property
    def __bases__(cls) -> tuple[type, ...]:  # type: ignore[override]
        return original(cls).__bases__  # `remove_parametrizations` restores the first

    @property  # type: ignore[misc]
    def __base__(cls) -> type | None:
        return original(cls).__base__

    @property
    def __signature__(cls) -> inspect.Signature:
        return inspect.signature(original(cls))

    @property
    def __deepcopy__(cls) -> Any:
        base: Any = original(cls)
        return base.__deepcopy__  # `register_parametrization` adds one only if the class has none


def derive(mixin: type, base: type, slots: tuple[str, ...]) -> type:
    """Return a subclass of both that stands in for `base`. Create its objects with `object.__new__`."""
    metaclass = type("StandIn", (StandIn, type(base)), {})
    copyreg.pickle(metaclass, _reduce)
    namespace: dict[str, Any] = {
        "__module__": base.__module__,
        "__qualname__": base.__qualname__,
        "__doc__": base.__doc__,
        "__slots__": slots,
        "__new__": _new_original,
        "_dpsgd_original": base,
        "_dpsgd_replaced": defaultdict(lambda: deque(maxlen=NESTED_PATCHES)),
    }
    return type.__new__(metaclass, base.__name__, (mixin, base), namespace)


def original(kind: type) -> type:
    """Return the class that `kind` stands in for, or else `kind`."""
    return kind._dpsgd_original if isinstance(kind, StandIn) else kind


def _new_original(kind: type, *args: Any, **kwargs: Any) -> Any:
    """Code that copies an object calls `__new__` without `__init__`."""
    base: Any = original(kind)
    return base.__new__(base, *args, **kwargs)


def _reduce(kind: type) -> tuple[Any, ...]:
    """The pickle loads without this library."""
    return operator.getitem, ([original(kind)], 0)
