"""Find the objects of a class that a script has made, where nothing else leads to them."""

import gc
from typing import Any


def instances_of(kind: type) -> list[Any]:
    """Return the instances of a class that is written in Python, and of its subclasses. It searches all objects.

    A list from `gc.get_objects()` would also hold the tuples that other threads are building, which then fail to grow.
    """
    referrers = gc.get_referrers(*_with_subclasses(kind))
    return [thing for thing in referrers if issubclass(type(thing), kind)]  # `isinstance` would wake lazy objects


def _with_subclasses(kind: type) -> set[type]:
    return {kind}.union(*map(_with_subclasses, type.__subclasses__(kind)))
