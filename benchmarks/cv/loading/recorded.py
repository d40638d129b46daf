"""Record the images that a run has found, and find exactly those again."""

import os
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.common.loading import splits
from benchmarks.common.loading.data_record import UNKNOWN, DataRecord, Part, count_among
from benchmarks.common.wording import abridged
from benchmarks.cv.loading import layouts
from benchmarks.cv.loading.image_files import PROBES, ImageFiles, file_digest, spread, with_ranges
from benchmarks.cv.loading.layouts import LayoutOptions
from horovod_dpsgd.errors import DataError


class Search(NamedTuple):
    """How a task finds its images: by its run's `record`, or else by the `options` and the recipe's `legacy`."""

    options: LayoutOptions
    legacy: Sequence[str] = ()
    record: DataRecord | None = None
    run: Path | None = None  # its folder, if it has begun already

    def parts(
        self, data: Path, heldout: Sequence[str] = splits.HELD_OUT, may_hold_out: bool = True
    ) -> list[ImageFiles]:
        """Return the training part and the held-out part, as `layouts.find_parts` does."""
        if not (record := self.record):
            return layouts.find_parts(data, heldout, self.options, may_hold_out, self.legacy, self.run)
        root = folder_of(data)
        options = self.options
        if record.tables and all((root / table).is_file() for table in record.tables):
            options = options.model_copy(update={"manifests": list(record.tables)})
        heldout = [] if record.heldout.split == "train" else [record.heldout.split]
        return _restore(record, root, lambda: layouts.find_parts(data, heldout, options, not heldout, self.legacy))


def folder_of(data: Path) -> Path:
    """Return the folder of a data set, which may be given by its manifest."""
    return data.parent if data.is_file() else data


def make_record(root: Path, train: ImageFiles, heldout: ImageFiles) -> DataRecord:
    def part(images: ImageFiles) -> Part:
        source = images.source.replace(f"{root}/", "")
        return Part(images.split, source, images.relative_to(root).files, images.labels, images.digests)

    return DataRecord(train.classes, part(train), part(heldout), train.tables)


def _changed_share(images: ImageFiles) -> float:
    """Return the share of the files whose contents are not the recorded ones, as estimated from a few."""
    known = np.flatnonzero(images.digests != UNKNOWN)
    probed = known[spread(len(known), PROBES)]
    return sum(file_digest(images.path(k)) != int(images.digests[k]) for k in probed) / max(len(probed), 1)


def count_trained_on(record: DataRecord, images: ImageFiles) -> int:
    """Return how many images are training images: by their contents, or by their paths where none were recorded."""
    if _has_digests(record.train):
        return count_among(images.with_digests().digests, record.train.digests)
    names = set(record.train.names.tolist())
    root = os.fsencode(images.root.absolute())
    paths = (os.path.join(root, file).split(b"/") for file in images.files)
    return sum(any(b"/".join(path[first:]) in names for first in range(len(path))) for path in paths)


def is_copy(record: DataRecord, train: ImageFiles, heldout: ImageFiles) -> bool:
    """Return whether most of the recorded images were found again, with the same contents."""
    pairs = (train, record.train), (heldout, record.heldout)
    return all(2 * len(found.files) > len(part.names) and _changed_share(found) < 0.5 for found, part in pairs)


def _has_digests(part: Part | ImageFiles) -> bool:
    """Return whether the digests are of all readable files, and not only of a few probes."""
    return int(np.count_nonzero(part.digests)) > min(PROBES, len(part.digests) - 1)


def _restore(record: DataRecord, root: Path, search: Callable[[], list[ImageFiles]]) -> list[ImageFiles]:
    """Return the recorded parts without the images that are lost. `search` is only called if some are not in place."""
    parts = [
        ImageFiles(root, record.classes, part.names, part.labels, f"{part.source}, in {root}", digests=part.digests)
        for part in (record.train, record.heldout)
    ]
    places = [_in_place(part) for part in parts]
    reason = ""
    if any((files == b"").any() for files in places):
        try:
            found = [part.relative_to(root) for part in search()]
        except DataError as error:  # it only matters if too many images stay lost
            reason = f" ({error})"
        else:
            if len(found[0].classes) == len(record.classes) and set(found[0].classes) != set(record.classes):
                parts = [replace(part, classes=found[0].classes) for part in parts]  # renamed: the task checks how
            for index, part in enumerate(parts):
                candidates = found if record.heldout.split == "train" else [found[index]]
                places[index] = _relocated(part, places[index], candidates, taken=np.concatenate(places))
    train, heldout = (
        replace(part, files=files).select(files != b"") for part, files in zip(parts, places, strict=True)
    )
    lost = [record.classes[label] for label in np.setdiff1d(parts[0].labels, train.labels)]
    if lost or not len(heldout.files):
        what = f"training images of {abridged(lost)}" if lost else f"held-out images ({record.heldout.source})"
        raise DataError(f"{root} lacks the run's {what}{reason}: restore them and the names of their folders")
    remarks = (*_changes(parts[0], train, places[0], "training"), *_changes(parts[1], heldout, places[1], "held-out"))
    return with_ranges([replace(train, remarks=remarks), heldout])


def _in_place(images: ImageFiles) -> np.ndarray:
    """Return the files, with b"" for those that are not in the data folder, such as the unpacked ones of Parquet."""

    @lru_cache(maxsize=2**16)  # on a network disk, listing a folder is far faster than asking for each file
    def names_in(folder: bytes) -> frozenset[bytes]:
        try:
            return frozenset(() if folder.startswith(b"/") else os.listdir(os.fsencode(images.root) + b"/" + folder))
        except OSError:
            return frozenset()

    paths = (file.rpartition(b"/") for file in images.files)
    return np.where(np.fromiter((name in names_in(folder) for folder, _, name in paths), bool), images.files, b"")


def _relocated(images: ImageFiles, places: np.ndarray, found: Sequence[ImageFiles], taken: np.ndarray) -> np.ndarray:
    """Fill the gaps in `places` with files of the same class and contents, or of the same name if these are unknown."""
    by_contents = all(map(_has_digests, (images, *found)))

    def keys(part: ImageFiles) -> Iterator[tuple[str, object]]:
        identities = (part.digests if by_contents else part.stems()).tolist()
        return zip((part.classes[label] for label in part.labels), identities, strict=True)

    free: dict[object, list[bytes]] = defaultdict(list)
    for part in (each.select(~np.isin(each.files, taken)) for each in found):
        for key, file in zip(keys(part), part.files.tolist(), strict=True):
            free[key].append(file)
    files = places.tolist()
    gaps = np.flatnonzero(places == b"")
    for sample, key in zip(gaps, keys(images.select(gaps)), strict=True):
        if same := free[key]:
            files[sample] = same.pop(same.index(old) if (old := images.files[sample]) in same else 0)
    return np.array(files)


def _changes(recorded: ImageFiles, present: ImageFiles, places: np.ndarray, name: str) -> Iterator[str]:
    if len(lost := np.flatnonzero(places == b"")):
        count = f"{len(lost):,} of the run's {len(places):,} {name} images"
        yield f"warning: {count} are gone, such as {recorded.path(lost[0])}"
    if share := _changed_share(present):
        yield f"warning: about {share:.0%} of the {name} images have other contents than when the run began"
