"""Run a check on the user's code without changing the random numbers that training will draw."""

import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
import torch

# How far the search for the user's own generators goes. A longer container holds data
MAX_DEPTH = 4
MAX_ITEMS = 300


@contextmanager
def preserved(*holders: object) -> Iterator[None]:
    """After the block, restore the global generators, and those in the attributes or items of `holders`."""
    rewind = remember(*holders)
    try:
        yield
    finally:
        rewind()


def remember(*holders: object) -> Callable[[], None]:
    """Return a function that resets the generators of `preserved` to their present state."""
    resets: list[Callable[[], object]] = [
        partial(random.setstate, random.getstate()),
        partial(np.random.set_state, np.random.get_state()),
        partial(torch.set_rng_state, torch.get_rng_state()),
    ]
    if torch.cuda.is_initialized():
        resets.append(partial(torch.cuda.set_rng_state, torch.cuda.get_rng_state()))
    resets += filter(None, map(_reset_of, _held_by(holders)))

    def rewind() -> None:
        for reset in resets:
            reset()

    return rewind


def _reset_of(value: Any) -> Callable[[], object] | None:
    """Return a function that resets a generator, or None for anything else."""
    if isinstance(value, torch.Generator):
        return partial(value.set_state, value.get_state())
    if isinstance(value, np.random.Generator):
        return partial(setattr, value.bit_generator, "state", value.bit_generator.state)
    if isinstance(value, np.random.RandomState):
        return partial(value.set_state, value.get_state(False))  # as a dict, which suits any bit generator
    if isinstance(value, random.Random) and not isinstance(value, random.SystemRandom):
        return partial(value.setstate, value.getstate())
    return None


def _held_by(holders: Iterable[object]) -> Iterable[object]:
    """Return the holders, their attributes and items, and so on to `MAX_DEPTH`."""
    found = {id(holder): holder for holder in holders}
    newest = found.copy()
    for _ in range(MAX_DEPTH):
        newest = {id(part): part for holder in newest.values() for part in _parts(holder) if id(part) not in found}
        found |= newest
    return found.values()


def _parts(holder: object) -> Iterable[object]:
    if isinstance(holder, dict):
        return list(islice(dict.values(holder), MAX_ITEMS))
    if isinstance(holder, list | tuple):
        return holder if len(holder) <= MAX_ITEMS else ()
    if isinstance(holder, ModuleType | FunctionType):  # these lead to all of a library
        return ()
    return list(getattr(holder, "__dict__", {}).values())
