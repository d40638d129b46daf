"""Record the images that a run has found, and find exactly those again."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.common.loading import splits
from benchmarks.common.wording import abridged
from benchmarks.cv.loading import holding_out, layouts
from benchmarks.cv.loading.image_files import ImageFiles, joined, spread, with_ranges
from benchmarks.cv.loading.layouts import Layout, LayoutOptions
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.training.storage.data_changes import Changes, Samples, are_many, are_renamed
from horovod_dpsgd.training.storage.data_record import (
    UNKNOWN,
    DataRecord,
    Part,
    TrainedSamples,
    are_complete,
    file_digest,
)

CHECKED = 500  # files of each part that a resume reads. If one of them has changed, it reads all


class Search(NamedTuple):
    """How a task finds its images.

    Attributes:
        options: What the user has said about the layout.
        layout: The class that reads the folder.
        record: That of the run. If there is one, exactly its images are found.
        run: The folder of the run, if it has begun already.
        earlier: What the initial weights were trained on, which is not held out.
        split: The split to hold out, or "train" for a fraction of that. None leaves it to the rules.
    """

    options: LayoutOptions
    layout: type[Layout] = Layout
    record: DataRecord | None = None
    run: Path | None = None
    earlier: TrainedSamples | None = None
    split: str | None = None

    def parts(
        self, data: Path, heldout: Sequence[str] = splits.HELD_OUT, may_hold_out: bool = True
    ) -> list[ImageFiles]:
        """Return the training part and the held-out part, as `layouts.find_parts` does."""
        root = folder_of(data)
        if self.record:
            return _restore(self.record, root, partial(self.like(self.record, root).parts, data))
        if self.split:
            may_hold_out = self.split == "train"
            heldout = [] if may_hold_out else [self.split]
        train, held = layouts.find_parts(data, heldout, self.options, may_hold_out, self.run, self.layout)
        if self.earlier is None:
            return [train, held]
        fraction = self.options.heldout_fraction or splits.FRACTION
        return holding_out.without_trained(train.relative_to(root), held.relative_to(root), self.earlier, fraction)

    def like(self, record: DataRecord, root: Path) -> Search:
        """Return a search for the present images, in the tables and splits that a run has chosen."""
        # The record says which side an image is on, so a search needs no groups, and must not leave out copies
        options = self.options.model_copy(update={"group_column": "", "find_copies": False})
        if record.tables and all((root / table).is_file() for table in record.tables):
            options = options.model_copy(update={"manifests": list(record.tables)})
        return Search(options, self.layout, run=self.run, split=record.heldout.split)


def folder_of(data: Path) -> Path:
    """Return the folder of a data set, which may be given by its manifest."""
    return data.parent if data.is_file() else data


def make_record(root: Path, train: ImageFiles, heldout: ImageFiles) -> DataRecord:
    """Return the record of the images that were found in `root`."""

    def part(images: ImageFiles) -> Part:
        source = images.source.replace(f"{root}/", "")
        return Part(images.split, source, images.relative_to(root).files, images.labels, images.digests)

    return DataRecord(train.classes, part(train), part(heldout), train.tables)


def count_trained_on(trained: TrainedSamples, images: ImageFiles) -> int:
    """Return how many images were trained on: by their contents, or by their paths where a run has not read them."""
    if trained.needs_digests and not are_complete(images.digests):
        images = images.with_digests()
    was_trained = trained.includes(images.digests)
    if len(trained.names):
        names = set(trained.names.tolist())
        root = os.fsencode(images.root.absolute())
        for index, file in enumerate(images.files):
            # The images may be given by another folder than the run's, so any end of their path counts
            steps = os.path.join(root, file).split(b"/")
            was_trained[index] |= any(b"/".join(steps[first:]) in names for first in range(len(steps)))
    return int(was_trained.sum())


class _Whereabouts(NamedTuple):
    """What has become of N recorded images.

    Attributes:
        images: With their present paths and digests, and the recorded labels.
        usable: Bool [N], which of them are still there, with those labels.
        relabelled: Bool [N], which have moved or changed, and have another label now.
        replaced: Bool [N], whose path has other contents now, while the old ones are nowhere.
    """

    images: ImageFiles
    usable: np.ndarray
    relabelled: np.ndarray
    replaced: np.ndarray

    def select(self, which: np.ndarray) -> _Whereabouts:
        return _Whereabouts(self.images.select(which), self.usable[which], self.relabelled[which], self.replaced[which])


def _restore(record: DataRecord, root: Path, search: Callable[[], list[ImageFiles]]) -> list[ImageFiles]:
    """Return the recorded parts without the images that are lost.

    An image that is in its place and unchanged keeps its recorded label. Any other must have that label in the present
    data too, which `search` is only then called for.
    """
    train = _images_of(record.train, record, root)
    heldout = _images_of(record.heldout, record, root)
    recorded = joined(train, heldout)
    in_place = _are_in_place(recorded)
    digests = np.concatenate([_present_digests(train), _present_digests(heldout)])
    if in_place.all() and np.array_equal(digests, recorded.digests):
        return with_ranges([train, heldout])

    reason = ""
    try:
        found = [part.relative_to(root) for part in search()]
    except DataError as error:  # it only matters if too many images stay lost
        reason = f" ({error})"
        found = [part.select(np.arange(0)) for part in (train, heldout)]
    whereabouts = _locate(record, replace(recorded, digests=digests), in_place, *found)

    is_heldout = np.arange(len(recorded.files)) >= len(train.files)
    kept_train = _usable_images(train, whereabouts.select(~is_heldout), "training")
    kept_heldout = _usable_images(heldout, whereabouts.select(is_heldout), "held-out")
    advice = "restore them and the names of their folders, or start a new run on the present data with --init-from"
    lost_classes = [record.classes[label] for label in np.setdiff1d(train.labels, kept_train.labels)]
    if lost_classes:
        raise DataError(f"{root} lacks the run's training images of {abridged(lost_classes)}{reason}: {advice}")
    if not len(kept_heldout.files):
        raise DataError(f"{root} lacks the run's held-out images ({record.heldout.source}){reason}: {advice}")
    return with_ranges([kept_train, kept_heldout])


def _images_of(part: Part, record: DataRecord, root: Path) -> ImageFiles:
    source = f"{part.source}, in {root}"
    return ImageFiles(root, record.classes, part.names, part.labels, source, digests=part.digests, split=part.split)


def _are_in_place(images: ImageFiles) -> np.ndarray:
    """Return a mask of the files that exist in the data folder. The unpacked ones of Parquet are elsewhere."""

    @lru_cache(maxsize=2**16)  # on a network disk, listing a folder is far faster than asking for each file
    def names_in(folder: bytes) -> frozenset[bytes]:
        if folder.startswith(b"/"):
            return frozenset()
        try:
            return frozenset(os.listdir(os.fsencode(images.root) + b"/" + folder))
        except OSError:
            return frozenset()

    paths = (file.rpartition(b"/") for file in images.files)
    return np.fromiter((name in names_in(folder) for folder, _, name in paths), bool)


def _present_digests(images: ImageFiles) -> np.ndarray:
    """Return the recorded digests, with those of the files that now have other contents replaced."""
    digests = images.digests.copy()
    known = np.flatnonzero(digests != UNKNOWN)
    # Read a few files first, and all of them only if one has changed
    for samples in (known[spread(len(known), CHECKED)], known):
        for sample in samples.tolist():
            digests[sample] = file_digest(images.path(sample)) or images.digests[sample]
        if np.array_equal(digests, images.digests):
            break
    return digests


def _locate(
    record: DataRecord, images: ImageFiles, in_place: np.ndarray, train: ImageFiles, heldout: ImageFiles
) -> _Whereabouts:
    """Look for the recorded images that are not in place or have changed, among those that a search has found.

    Args:
        record: That of the run.
        images: Its training and held-out images, with their present digests.
        in_place: Bool [N], which of their paths exist.
        train: The training images of the present data.
        heldout: Their held-out images.
    """
    recorded = Samples.of(record)
    found = joined(train, heldout)
    if are_complete(record.train.digests) and not are_complete(train.digests):
        found = found.with_digests()  # a renamed image can only be recognized by its contents
    present = found.as_samples(first_heldout=len(train.files))
    if are_renamed(record.classes, found.classes):
        images = replace(images, classes=found.classes)  # the task warns of that

    # An intact image keeps its file. The others are sought among the files that remain
    is_intact = in_place & (images.digests == recorded.digests)
    sought = np.flatnonzero(~is_intact)
    free = present.select(~np.isin(present.names, recorded.names[is_intact]))
    changes = Changes(recorded.select(sought), free, are_splits_given=not record.has_own_split)
    matched = sought[~changes.gone]  # indices of recorded images
    matches = free.select(changes.match[~changes.gone])  # the present image for each of them

    files = images.files.astype(np.result_type(images.files, matches.names))  # or NumPy would truncate longer paths
    files[matched] = matches.names

    # An image that was edited or moved is still the same sample. If both have happened, it may be another image
    is_same_sample = ~changes.gone & (in_place[sought] | ~changes.replaced)
    usable = is_intact.copy()
    usable[sought] = is_same_sample & ~changes.relabelled
    relabelled = np.zeros_like(usable)
    relabelled[sought] = changes.relabelled

    # A path with new contents does not count as replaced if the old contents were found under another name
    has_same_contents = matched[matches.digests == recorded.digests[matched]]
    replaced = in_place & ~is_intact
    replaced[has_same_contents] = False
    digests = np.where(replaced, images.digests, recorded.digests)
    return _Whereabouts(replace(images, files=files, digests=digests), usable, relabelled, replaced)


def _usable_images(recorded: ImageFiles, now: _Whereabouts, name: str) -> ImageFiles:
    """Return what is left of one part, with remarks for the user."""
    total = len(recorded.files)
    # Only some images may have been read, so extrapolate from those
    read = max(np.count_nonzero(recorded.digests), 1)
    replaced = total * now.replaced.sum() / read
    remarks = tuple(_remarks(recorded, now, name))
    if replaced:
        remarks += (f"warning: about {replaced / total:.0%} of the {name} images have other contents than at first",)
    images = now.images.select(now.usable)
    return replace(
        images, source=recorded.source, split=recorded.split, remarks=remarks, is_replaced=are_many(replaced, total)
    )


def _remarks(recorded: ImageFiles, now: _Whereabouts, name: str) -> Iterator[str]:
    is_gone = ~now.usable & ~now.relabelled
    for mask, change in ((is_gone, "are gone"), (now.relabelled, "have other labels now, and are left out")):
        if mask.any():
            count = f"{mask.sum():,} of the run's {len(mask):,} {name} images"
            yield f"warning: {count} {change}, such as {recorded.path(int(mask.argmax()))}"
