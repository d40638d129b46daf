"""Bound the evaluations during training, so that they do not grow with the data."""

from collections.abc import Callable

import numpy as np

from horovod_dpsgd.training import Recipe


def size(recipe: Recipe, limit: int | None, heldout: int, unit: str, say: Callable[[str], None]) -> int | None:
    """Return `Task.interim_samples` for a task with this many held-out samples.

    Args:
        unit: What these are called.
    """
    if not limit or limit >= heldout:
        return None
    if recipe.eval_every:
        say(
            f"evaluations during training use {limit:,} of the {heldout:,} held-out {unit} "
            "(data_options.interim_samples); the final one uses all"
        )
    return limit


def evenly_spread(wanted: int | None, available: int) -> np.ndarray:
    """Return at most `wanted` of the indices below `available`. None means all."""
    wanted = min(wanted or available, available)
    return np.arange(wanted) * available // wanted
