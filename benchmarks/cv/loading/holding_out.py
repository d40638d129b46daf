"""Split images that have no held-out split, so that copies, groups and earlier training images do not leak."""

from dataclasses import replace

import numpy as np

from benchmarks.common.loading import groups, splits, untrained
from benchmarks.cv.loading.image_files import ImageFiles, joined
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.training.storage.data_record import TrainedSamples, are_complete, is_among


def split(images: ImageFiles, fraction: float, joins_copies: bool) -> tuple[ImageFiles, ImageFiles]:
    """Return the training part and the held-out part.

    Args:
        images: All of them. Those of one group stay on one side.
        fraction: The share of each class to hold out.
        joins_copies: Whether identical files stay on one side too.

    Raises:
        DataError: If no image can be held out.
    """
    has_groups = len(images.groups) > 0
    keys = []
    if has_groups:
        keys.append(images.groups)
    if joins_copies:
        keys.append(images.digests)
    held = splits.held_out_by_class(images.stems(), images.labels, keys, fraction)
    if not held.any():
        if joins_copies:  # each class repeats a single image, as in a smoke test. The task warns about the copies
            return split(images, fraction, joins_copies=False)
        if has_groups:
            raise DataError(f"{images.source}: {groups.TOO_FEW}")
        raise DataError(f"{images.source}: no class has two images, so none can be held out")
    source = f"{held.mean():.0%} of {images.source}, chosen by class"
    if has_groups:
        source += " and group"
    return images.select(~held), replace(images.select(held), source=source, remarks=())


def without_trained(
    train: ImageFiles, heldout: ImageFiles, earlier: TrainedSamples, fraction: float
) -> list[ImageFiles]:
    """Return the two parts, changed so that the held-out one has no image that an earlier run was trained on.

    Args:
        train: The training part.
        heldout: The held-out part, with the same root.
        earlier: What the initial weights were trained on.
        fraction: The share of each class to hold out, if the data have no held-out split.
    """
    images = joined(train, heldout)
    if earlier.needs_digests and not are_complete(train.digests):
        images = images.with_digests()
    samples = images.as_samples(first_heldout=len(train.files))
    has_own_split = heldout.split == "train"
    held, remarks = untrained.hold_out(samples, earlier, images.groups, fraction if has_own_split else None)

    source = heldout.source
    if not np.array_equal(held, samples.is_heldout):
        by_class = np.argsort(images.labels, kind="stable")
        images = images.select(by_class)
        held = held[by_class]
        if has_own_split:
            source = f"{held.mean():.0%} of {train.source}, chosen among those that were not trained on"
    return [
        images.select(~held),
        replace(images.select(held), source=source, split=heldout.split, remarks=(*heldout.remarks, *remarks)),
    ]


def without_copies(train: ImageFiles, heldout: ImageFiles) -> ImageFiles:
    """Return the training images that are not held out too.

    A class that has no others keeps its copies, as in a smoke test. The task warns about them.
    """
    is_copy = is_among(train.digests, heldout.digests)
    is_copy &= np.isin(train.labels, train.labels[~is_copy])
    if not is_copy.any():
        return train
    remark = f"left out {is_copy.sum():,} training images that are copies of held-out ones"
    return replace(train.select(~is_copy), remarks=(*train.remarks, remark))
