"""Tune the settings of a run by coordinate descent on a grid."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from benchmarks.measurements.step_quality.training import RunSettings

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

Loss = Callable[[RunSettings], float]


def descend[Run: DataclassInstance](
    start: Run, grids: Mapping[str, Sequence[Any]], loss: Callable[[Run], float]
) -> Run:
    """Tune one setting after the other: try lower values for as long as the loss falls, and then higher ones."""
    best = start
    for key, grid in grids.items():
        if getattr(best, key) is None:
            continue
        for values in (grid[::-1], grid):
            position = values.index(getattr(best, key))
            for value in values[position + 1 :]:
                other = replace(best, **{key: value})
                if loss(best) <= loss(other):
                    break
                best = other
    return best
