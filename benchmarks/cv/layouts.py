"""Find the splits of a folder of images, in the layouts of docs/data.md.

The labels of a split come from its manifests, or if it has none, from its class folders.
"""

import os
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
from pydantic import Field

from benchmarks.common import labels, splits
from benchmarks.common.cache import fingerprint
from benchmarks.common.columns import Columns
from benchmarks.common.listing import Listing, subfolders
from benchmarks.common.manifests import Manifests, has_usual_name
from benchmarks.common.options import Options
from benchmarks.common.wording import abridged
from benchmarks.cv import class_folders, image_tables
from benchmarks.cv.image_files import SUFFIXES, ImageFiles, with_ranges
from horovod_dpsgd.errors import DataError

CHOICE = "--set 'data_options.manifests=[FILE,...]' selects tables, and [] the class folders"


class LayoutOptions(Options):
    """The data_options that say how a folder is read.

    manifests: the tables, relative to the folder (default: they are searched for).
    file_column, label_column, split_column: their columns (default: by the usual names).
    missing_labels: the labels that mean "no label".
    heldout_fraction: hold out this much of each class of the training split (default: 0.1, if no other has labels).
    """

    manifests: list[str] | None = None
    file_column: str | None = None
    label_column: str | None = None
    split_column: str | None = None
    missing_labels: list[str] = Field(list(labels.MISSING))
    heldout_fraction: float | None = Field(None, gt=0, lt=1)


DEFAULTS = LayoutOptions.model_validate({})
FOLDERS_ONLY = LayoutOptions.model_validate({"manifests": []})


def find_parts(
    data: Path, heldout: Sequence[str] = splits.HELD_OUT, options: LayoutOptions = DEFAULTS, may_hold_out: bool = True
) -> list[ImageFiles]:
    """Return the training part and the held-out part of a folder or manifest. Raises DataError for unusable data.

    The held-out part is the first split of `heldout` that has labels, or else, if `may_hold_out`, a fraction of each
    class. A named data set must have its own split, or its results would not be comparable.
    """
    layout = _Layout(data, options)
    return layout.once((heldout, may_hold_out), lambda: layout.parts(heldout, may_hold_out))


def read_split(data: Path, split: str | None, classes: Sequence[str], options: LayoutOptions = DEFAULTS) -> ImageFiles:
    """Return the labelled images of a split; by default of valid, else of test, else all. No training split is needed.

    The labels are indices into `classes`, of which some may have no images. Raises DataError if the split is missing,
    or has another class.
    """
    layout = _Layout(data, options, classes)
    return layout.once((split, classes), lambda: [layout.only(split and splits.canonical(split), tuple(classes))])[0]


class _Layout:
    """The manifests and the split folders of `data`. classes: their names, if they are known already."""

    def __init__(self, data: Path, options: LayoutOptions, classes: Sequence[str] = ()) -> None:
        self.options, self.root = options, data.parent if data.is_file() else data
        self.top = class_folders.unwrapped(self.root, classes)
        self.folders = class_folders.split_folders(self.top)
        self.listing = Listing(self.root, SUFFIXES)
        self.remarks: list[str] = []
        if data.is_dir() and options.manifests is None and not options.label_column:
            self._ignore_unrelated_tables()
        names = [data.name] if data.is_file() else options.manifests
        self.given = None if names is None else [self.root / name for name in names]
        chosen = {role: getattr(options, f"{role}_column") for role in image_tables.COLUMNS}
        columns = Columns(image_tables.COLUMNS, "label", "--set data_options.{}_column=NAME", chosen)
        self.manifests = Manifests(self.listing, columns, self.given, CHOICE)
        self.remarks += [*self.manifests.remarks, *(f"not read: {line}" for line in self.manifests.problems[:3])]

    def _ignore_unrelated_tables(self) -> None:
        """Beside train/CLASS/, other folders may be other data sets, and tables with unusual names may be notes."""
        if self.root / "train" not in self.folders or len(subfolders(self.root / "train")) < 2:
            return
        own = [path for path in self.listing.tables if "/" not in path or splits.named_in(path.partition("/")[0])]
        self.listing.tables = [path for path in own if has_usual_name(os.path.basename(path))]
        if others := sorted(path for path in set(own) - set(self.listing.tables) if not path.endswith(".json")):
            self.remarks.append(f"not read: {abridged(others)}; {CHOICE}")

    def once(self, request: object, make: Callable[[], list[ImageFiles]]) -> list[ImageFiles]:
        """Return the parts that `make` finds, from the cache if it would have to read manifests again."""
        if not (tables := self.manifests.tables):
            return with_ranges(make())
        options = self.options.model_dump(include=set(LayoutOptions.model_fields))
        files = fingerprint(table.path for table in tables), sorted(self.listing.counts.items())
        return with_ranges(image_tables.cached((request, options, self.given, tables, files, self.remarks), make))

    def parts(self, heldout: Sequence[str], may_hold_out: bool) -> list[ImageFiles]:
        train = self._from_tables(["train", ""]) or self._from_folders("train") or self._unsplit("train")
        for split in () if self.options.heldout_fraction else heldout:
            if other := self._from_tables([split], train.classes) or self._from_folders(split, train.classes):
                train = self._without(train, other)
                break
        else:
            if not may_hold_out and not self.options.heldout_fraction:
                raise DataError(f"{self.root} has no {heldout[0]} split with labels; task folder holds out a tenth")
            train, other = _hold_out(train, self.options.heldout_fraction or splits.FRACTION)
        self._report_unused(train)
        if missing := [train.classes[label] for label in np.setdiff1d(np.arange(len(train.classes)), other.labels)]:
            lacking = f"{other.source} has no images of {abridged(missing)}"
            self.remarks.append(f"{lacking}: the model is evaluated on the other classes")
        return [replace(train, remarks=(*train.remarks, *self.remarks)), other]

    def only(self, split: str | None, classes: tuple[str, ...]) -> ImageFiles:
        for name in [split] if split else splits.HELD_OUT:
            if images := self._from_tables([name], classes) or self._from_folders(name, classes):
                break
        else:
            named = self.manifests.split_names()
            if not named or (self.given and len(named) == 1):
                images = self._from_tables(["", *named], classes)
            images = images or self._unsplit(split or "held-out", classes)
            if split not in (None, splits.named_in(self.root.resolve().name)):  # these may be the training images
                raise DataError(f"{self.root} has no {split} split: leave --split out")
        return replace(images, remarks=(*images.remarks, *self.remarks))

    def _from_tables(self, names: Sequence[str], classes: tuple[str, ...] | None = None) -> ImageFiles | None:
        rows = [some for split in names for some in self.manifests.rows(split)]
        images = image_tables.read(self.root, rows, self.options.missing_labels, for_training=not classes)
        if rows and not images:
            line = f"{rows[0].table.path}: the column {rows[0].table.columns['label']} has no labels"
            if not classes:
                raise DataError(line)
            self.remarks.append(f"{line} for the {names[0]} split")
        return images.numbered_by(classes) if images and classes else images

    def _from_folders(self, split: str, classes: tuple[str, ...] | None = None) -> ImageFiles | None:
        if not (folder := splits.folder_of(split, self.folders)):
            return None
        inner = subfolders(folder)
        if [path.name for path in inner] == [folder.name]:  # an archive was unpacked into a folder of its name
            folder, inner = inner[0], subfolders(inner[0])
        is_unlabelled = classes and len(inner) < 2 and not any(path.name in classes for path in inner)
        if is_unlabelled and (split == "test" or self.manifests.tables):
            self.remarks.append(f"{folder} has no class folders: it is left for prediction")
            return None
        if self.manifests.problems and not classes and len(inner) < 2:
            raise DataError(self.manifests.problems[0])
        return class_folders.find(folder, classes)

    def _unsplit(self, split: str, classes: tuple[str, ...] | None = None) -> ImageFiles:
        """Return the images of a folder of class folders. Raises DataError if it has splits or manifests instead."""
        if self.manifests.problems:
            raise DataError(f"{self.manifests.problems[0]}. To use class folders, --set 'data_options.manifests=[]'")
        if self.folders or self.manifests.tables:
            others = abridged(sorted(self.manifests.split_names() | {path.name for path in self.folders}))
            raise DataError(f"{self.root} has no {split} split with labels (its splits: {others or 'none'})")
        tests = [path.name for path in subfolders(self.top) if splits.of_folder(path.name) == "test"]
        tests = [name for name in tests if name not in (classes or ())]
        self.remarks += [f"{self.top / name} is not taken for a class: it is left for prediction" for name in tests]
        return class_folders.find(self.top, classes, without=tests)

    def _without(self, train: ImageFiles, heldout: ImageFiles) -> ImageFiles:
        """Leave out the training images that a manifest also holds out."""
        if not self.manifests.tables:
            return train
        root, other_root = (os.fsencode(f"{part.root}/") for part in (train, heldout))
        held = {other_root + name for name in heldout.files}
        common = np.fromiter((root + name in held for name in train.files), bool)
        if common.all():
            raise DataError(f"all images of {train.source} are also held out by {heldout.source}: {CHOICE}")
        if common.any():
            self.remarks.append(f"{train.source}: left out {common.sum():,} images that {heldout.source} has too")
        return train.select(~common)

    def _report_unused(self, train: ImageFiles) -> None:
        if others := sorted(self.manifests.split_names() - splits.SPELLINGS.keys()):
            self.remarks.append(f"not used: the splits {abridged(others)}")
        if not self.manifests.rows("train") and not self.manifests.rows(""):
            if folders := [path for path in self.folders if not splits.named_in(path.name)]:
                self.remarks.append(f"not read: {abridged(folders)}")
        elif unlisted := self.manifests.unlisted():
            line = f"{len(unlisted):,} images are not in {train.source}, such as {min(unlisted)}"
            # A few notes on the images of class folders are not the data set
            places = Counter(os.path.basename(os.path.dirname(file)) for file in unlisted)
            if self.given is None and sum(places[name] for name in train.classes) > len(train.files):
                raise DataError(f"{line}, though they are in class folders: {CHOICE}")
            self.remarks.append(f"{line}: they are left out")


def _hold_out(images: ImageFiles, fraction: float) -> tuple[ImageFiles, ImageFiles]:
    """Split each class by the names of its files, without folder and suffix, which differ between layouts."""
    held = np.zeros(len(images.files), bool)
    for first, count in zip(*np.unique(images.labels, return_index=True, return_counts=True)[1:], strict=True):
        names = [path.rpartition(b"/")[2].rsplit(b".", 1)[0] for path in images.files[first : first + count].tolist()]
        held[first:][splits.held_out(names, fraction)] = True
    if not held.any():
        raise DataError(f"{images.source}: no class has two images, so none can be held out")
    source = f"{held.mean():.0%} of {images.source}, chosen by class"
    return images.select(~held), replace(images.select(held), source=source, remarks=())
