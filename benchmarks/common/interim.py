"""Choose the samples to evaluate on. Evaluations during training are bounded, so they do not grow with the data."""

from collections.abc import Callable, Iterator

import numpy as np

from horovod_dpsgd.training import Recipe, Task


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


def shard_indices(
    task: Task, recipe: Recipe, heldout: np.ndarray, part: str, shard: int, shards: int, batch_size: int
) -> Iterator[np.ndarray]:
    """Yield the sample indices of each batch of `task.shard_batches(part, shard, shards)`.

    Args:
        heldout: The indices of the held-out samples that the final evaluation uses.
        batch_size: The number of samples that fit into memory without gradients.
    """
    if part == "train":
        samples = np.arange(task.samples)
        batch_size = min(batch_size, recipe.samples_at_once(shards))  # gradients need more memory
    elif part == "interim":
        samples = heldout[evenly_spread(task.interim_samples, len(heldout))]
    else:
        samples = heldout

    local = samples[shard::shards]
    for start in range(0, len(local), batch_size):
        yield local[start : start + batch_size]
