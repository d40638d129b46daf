"""Keep the samples that earlier runs were trained on out of the held-out part of a run that starts from them.

The held-out 10 % is chosen among the remaining samples, excluding duplicates of earlier training samples and members of
their groups. If a validation split contains such samples, they are moved to the training data, with a warning.
"""

import os

import numpy as np

from benchmarks.common.loading import splits
from benchmarks.common.wording import abridged
from horovod_dpsgd.training.storage.data_changes import Samples
from horovod_dpsgd.training.storage.data_record import TrainedSamples, are_complete, is_among


def hold_out(
    samples: Samples, earlier: TrainedSamples, groups: np.ndarray, fraction: float | None
) -> tuple[np.ndarray, list[str]]:
    """Return a mask of the samples to hold out, and lines for the user.

    The split of `samples` stays as it is if that holds out nothing that was trained on.

    Args:
        samples: Both parts, as a run without `init_from` would have them.
        earlier: What the initial weights were trained on.
        groups: Uint64 [N], the same for samples that stay on one side, or 0. It is empty if there are none.
        fraction: The share of each class to hold out, or None if the data have a held-out split of their own.
    """
    held = samples.is_heldout
    was_trained = earlier.includes(samples.digests, samples.names)
    remarks = []
    if fraction is None:
        # Copies on both sides are a flaw of the data themselves, of which the tasks warn
        is_seen = was_trained & ~is_among(samples.digests, samples.digests[~held])
    else:
        is_seen = with_relatives(was_trained, samples.digests, groups)
        if earlier.unrecorded:
            remarks.append(
                f"warning: there is no record of what {abridged(earlier.unrecorded)} was trained on. If the data have "
                "changed since, some of that may be held out now, and the scores are too good"
            )
    count = np.count_nonzero(held & is_seen)
    if not count:
        return held, remarks

    if fraction is None:
        untrained = held & ~is_seen
        remark = f"warning: earlier runs were trained on {count:,} held-out samples, so these stay in training"
    else:
        keys = _keys(samples.digests, groups)
        untrained = splits.held_out_by_class(_order(samples), samples.labels, keys, fraction, excluded=is_seen)
        remark = f"the held-out part is chosen among the {np.count_nonzero(~is_seen):,} samples that no run has seen"
        if 2 * untrained.sum() < held.sum():
            remark = f"warning: {remark}, and so has {untrained.sum():,} instead of {held.sum():,}"
    if not untrained.any() and fraction is not None and len(groups):  # as if an earlier run has ignored the groups
        untrained, remarks = hold_out(samples, earlier, groups[:0], fraction)
        problem = "earlier runs were trained on samples of every group, so groups are on both sides of the split"
        return untrained, [*remarks, f"warning: {problem}, which makes the scores too good"]
    if not untrained.any():
        problem = f"earlier runs were trained on {count:,} held-out samples, and no others can take their place"
        return held, [*remarks, f"warning: {problem}: the scores are too good, unless you add new samples"]
    return untrained, [*remarks, remark]


def with_relatives(chosen: np.ndarray, digests: np.ndarray, groups: np.ndarray) -> np.ndarray:
    """Extend a mask of samples to their copies, and to all samples of their groups."""
    while True:
        extended = chosen.copy()
        for key in _keys(digests, groups):
            extended |= is_among(key, key[chosen])
        if np.array_equal(extended, chosen):
            return chosen
        chosen = extended


def _keys(digests: np.ndarray, groups: np.ndarray) -> list[np.ndarray]:
    if len(groups):
        return [digests, groups]
    return [digests]


def _order(samples: Samples) -> np.ndarray:
    """Return the names by which samples are chosen: their digests, or without these the names of their files."""
    if are_complete(samples.digests[~samples.is_heldout]):
        return samples.digests.astype(bytes)
    return np.array([os.path.basename(name) for name in samples.names.tolist()])
