"""Epochs that follow the job's steps: a learner that resumes, or joins an elastic job, begins where the job is."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

Batch = TypeVar("Batch")


def epochs(
    count: int, loader: Iterable[Batch], length: int, steps_taken: Callable[[], int]
) -> Iterator[tuple[int, Iterator[Batch]]]:
    """See `DecentralizedOptimizer.epochs`. length: the steps of an epoch."""
    if length < 1:
        raise ValueError(f"an epoch needs at least one step, not {length}")
    while (start := steps_taken()) < count * length:
        yield start // length, _batches(loader, length, steps_taken)
        if steps_taken() == start:
            raise RuntimeError(f"no step was taken in epoch {start // length}, so it would never end")


def _batches(loader: Iterable[Batch], length: int, steps_taken: Callable[[], int]) -> Iterator[Batch]:
    """Yield batches until the job is at the end of an epoch.

    A learner that has skipped an end goes on to the next, so that it evaluates and steps its scheduler with the others.
    """
    start, before = steps_taken(), None
    while steps_taken() != before:  # else the loader is used up, or the script takes no steps
        before = steps_taken()
        for batch in loader:
            yield batch
            if steps_taken() != start and steps_taken() % length == 0:
                return
