"""Find the splits of a folder of images, in the layouts of docs/data.md.

The labels of a split come from its manifests, or if it has none, from its class folders.
"""

import os
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from benchmarks.common.cache import fingerprint
from benchmarks.common.loading import splits
from benchmarks.common.loading.columns import are_predictions
from benchmarks.common.loading.data_record import count_among
from benchmarks.common.loading.listing import subfolders
from benchmarks.common.wording import abridged
from benchmarks.cv.loading import class_folders, folder_roles, holding_out, image_tables
from benchmarks.cv.loading.data_folder import CHOICE, DataFolder, LayoutOptions, classes_parent
from benchmarks.cv.loading.image_files import PROBES, ImageFiles, with_ranges
from horovod_dpsgd.errors import DataError

MAX_COMPARED = 100_000  # training images, up to which copies are looked for by default

Fits = Callable[[str], bool]  # whether the name of a folder, the path of a table or a cell is of the wanted split


class MissingSplit(DataError):
    """The data lack a split that was asked for."""


DEFAULTS = LayoutOptions.model_validate({})
FOLDERS_ONLY = LayoutOptions.model_validate({"manifests": [], "find_copies": False})


def find_parts(
    data: Path,
    heldout: Sequence[str] = splits.HELD_OUT,
    options: LayoutOptions = DEFAULTS,
    may_hold_out: bool = True,
    legacy: Sequence[str] = (),
) -> list[ImageFiles]:
    """Return the training part and the held-out part of a folder or manifest. Raises DataError for unusable data.

    The held-out part is the first split of `heldout` that has labels, or else, if `may_hold_out`, a fraction of each
    class. A named data set must have its own split, or its results would not be comparable. legacy: as in the recipe.
    """
    layout = _Layout(data, options, legacy)
    return layout.once((heldout, may_hold_out), lambda: layout.parts(heldout, may_hold_out))


def read_split(
    data: Path, split: str | None, classes: Sequence[str], options: LayoutOptions = DEFAULTS, legacy: Sequence[str] = ()
) -> ImageFiles:
    """Return the labelled images of a split; by default of valid, else of test, else all. No training split is needed.

    The labels are indices into `classes`, of which some may have no images. Raises DataError if the split is missing,
    or has another class.
    """
    layout = _Layout(data, options.model_copy(update={"group_column": None}), legacy, classes)
    return layout.once((split, classes), lambda: [layout.only(split, tuple(classes)).with_digests(PROBES)])[0]


class _Layout(DataFolder):
    """Reads the splits of a data folder."""

    def once(self, request: object, find: Callable[[], list[ImageFiles]]) -> list[ImageFiles]:
        """Return the parts that `find` does, from the cache if it would have to read manifests again."""

        def make() -> list[ImageFiles]:
            if self.manifests.are_optional:
                self.manifests.keep_usable(self.check_usable)
            first, *others = find()
            used = tuple(os.path.relpath(table.path, self.root) for table in self.manifests.tables)
            remarks = dict.fromkeys([*first.remarks, *self.all_remarks()])
            return [replace(first, remarks=tuple(remarks), tables=used), *others]

        if not (tables := self.manifests.tables):
            return with_ranges(make())
        options = self.options.model_dump(include=set(LayoutOptions.model_fields)), self.takes_anything
        files = self.data, fingerprint(table.path for table in tables), sorted(self.listing.counts.items())
        return with_ranges(image_tables.cached((request, options, tables, files, self.all_remarks()), make))

    def parts(self, heldout: Sequence[str], may_hold_out: bool) -> list[ImageFiles]:
        train = self._from_tables(["train", ""])
        if not train:
            train = self._from_folders("train") or self._unsplit("train")
            if self.given is None and not self.takes_anything:
                self.remarks += folder_roles.check_classes(train.root, train.classes)
        self.remarks += [f"warning: the labels in {path} are predictions" for path in self._given_predictions()]
        compares = len(train.files) <= MAX_COMPARED if self.options.find_copies is None else self.options.find_copies
        if other := self._first_of(() if self.options.heldout_fraction else heldout, train.classes):
            train, other = (p.with_digests(None if compares else PROBES) for p in (self._without(train, other), other))
        elif may_hold_out or self.options.heldout_fraction:
            train, other = self._hold_out(train, compares)
        else:
            raise DataError(f"{self.root} has no {heldout[0]} split with labels; task folder holds out a tenth")
        self._report_unused(train, other)
        if count := count_among(other.groups, train.groups):
            self.remarks.append(f"warning: {count:,} held-out images share a {self.options.group_column} with training")
        if missing := [train.classes[label] for label in np.setdiff1d(np.arange(len(train.classes)), other.labels)]:
            lacking = f"{other.source} has no images of {abridged(missing)}"
            self.remarks.append(f"{lacking}: the model is evaluated on the other classes")
        return [train, other]

    def _hold_out(self, images: ImageFiles, compares: bool) -> Sequence[ImageFiles]:
        fraction = self.options.heldout_fraction or splits.FRACTION
        if self.options.group_column is None and (rows := self.manifests.rows("train") or self.manifests.rows("")):
            self.remarks += holding_out.group_advice(rows[0].table)
        if compares:
            return holding_out.split(images.with_digests(), fraction, joins_copies=not self.takes_anything)
        if self.options.find_copies is None:
            self.remarks.append("copies may be on both sides of the split: --set data_options.find_copies=true checks")
        return [part.with_digests(PROBES) for part in holding_out.split(images, fraction, joins_copies=False)]

    def _given_predictions(self) -> list[Path]:
        """Return the tables that `predict` wrote, unless the user has named another column than its classes."""
        named = [table.path for table in self.manifests.tables if table.columns["label"] == "class"]
        return [path for path in named if are_predictions(self.manifests.columns.header(path))]

    def _first_of(self, names: Sequence[str], classes: tuple[str, ...]) -> ImageFiles | None:
        """Return the first of these splits that has labels. Names such as dev come after val, and after test/CLASS/."""
        wanted: list[tuple[str, Fits | None]] = [(name, None) for name in names]
        if names and names[0] == "valid" and not self.takes_anything:
            has_test = "test" in names and self.top / "test" in self.folders and self.class_sizes("test")
            wanted[:0] = [("valid", _is_first_choice), *[("test", None)] * bool(has_test)]
        for name, fits in wanted:
            if images := self._from_tables([name], classes, fits) or self._from_folders(name, classes, fits):
                return replace(images, split=name)
        return None

    def only(self, name: str | None, classes: tuple[str, ...]) -> ImageFiles:
        if predictions := self._given_predictions():
            raise DataError(f"{predictions[0]} holds predictions: if its classes are true, rename that column to label")
        is_whole_table = self.data.is_file() and "split" not in self.manifests.tables[0].columns
        if self.data.is_file():
            self.folders = []
        if name:
            images = self._named(name.lower(), classes)
        else:
            images = None if is_whole_table else self._first_of(splits.HELD_OUT, classes)
        if images:
            return images
        self.manifests.rows("")  # reads the tables whose splits are not known yet
        named = sorted(self.manifests.split_names())
        if name and splits.SPLITS.get(name.lower()) != splits.named_in(self.root.resolve().name):
            others = abridged(sorted({*named, *(path.name for path in self.folders)})) or "none"
            raise MissingSplit(
                f"{self.data} has no {splits.SPLITS.get(name.lower(), name)} split with labels (its splits: {others}): "
                "leave --split out, or give the split's table or folder as --data-dir"
            )
        if not named or (not name and (is_whole_table or (self.given and len(named) == 1))):
            images = self._from_tables(["", *named], classes)
        return images or self._unsplit(name or "held-out", classes)

    def _named(self, name: str, classes: tuple[str, ...]) -> ImageFiles | None:
        """Return the split of this very name. Only if nothing has it, val also stands for dev, and so on."""

        def is_exact(text: str) -> bool:
            return name in text.lower().replace(".", "/").split("/")

        def is_spelled_so(text: str) -> bool:
            return is_exact(text) or splits.spelling_in(text) == name

        split = splits.named_in(name) or name
        images = self._from_tables(list(dict.fromkeys([split, name])), classes, is_exact)
        images = images or self._from_tables([split], classes, is_spelled_so)
        images = images or self._from_folders(split, classes, is_spelled_so)
        if images or name not in splits.SPLITS or any(map(is_exact, self.listing.tables + self.unread)):
            return images
        if any(is_exact(path.name) for path in self.folders):  # it has no class folders, and a table may label it
            images = self._from_tables([split], classes)
            return images if images and is_exact(os.fsdecode(images.files[0])) else None
        return self._first_of([split], classes)

    def _from_tables(
        self, names: Sequence[str], classes: tuple[str, ...] | None = None, fits: Fits | None = None
    ) -> ImageFiles | None:
        rows = [some for split in names for some in self.manifests.rows(split)]
        if fits:
            rows = [kept for some in rows if (kept := some.where_split(fits, self.root)).files]
        images = image_tables.read(self.root, rows, self.options.missing_labels, for_training=not classes)
        if rows and not images:
            line = f"{rows[0].table.path}: the column {rows[0].table.columns['label']} has no labels"
            if not classes:
                raise DataError(line)
            self.remarks.append(f"{line} for the {names[0]} split")
        if images and classes and (cells := sorted({cell for some in rows for cell in some.split_cells} - {""})):
            images = replace(images, source=f"{images.source} ({abridged(cells)})")
        return images.numbered_by(classes) if images and classes else images

    def _from_folders(
        self, split: str, classes: tuple[str, ...] | None = None, fits: Fits | None = None
    ) -> ImageFiles | None:
        if not (folder := splits.folder_of(split, [path for path in self.folders if not fits or fits(path.name)])):
            return None
        inner = subfolders(folder := classes_parent(folder))
        is_unlabelled = classes and len(inner) < 2 and not any(path.name in classes for path in inner)
        if is_unlabelled and (split == "test" or self.manifests.tables) and not self.has_plain_folders:
            self.remarks.append(f"{folder} has no class folders: it is left for prediction")
            return None
        if self.manifests.problems and not classes and len(inner) < 2:
            raise DataError(self.manifests.problems[0])
        return class_folders.find(folder, classes)

    def _unsplit(self, split: str, classes: tuple[str, ...] | None = None) -> ImageFiles:
        """Return the images of a folder of class folders. Raises DataError if it has splits or manifests instead."""
        if self.manifests.problems and not self.manifests.are_optional:
            advice = "" if classes else ". To use class folders, --set 'data_options.manifests=[]'"
            raise DataError(self.manifests.problems[0] + advice)
        if self.folders or (self.manifests.tables and (classes or not self.manifests.are_optional)):
            others = abridged(sorted(self.manifests.split_names() | {path.name for path in self.folders}))
            advice = "name one with --split" if classes and others else folder_roles.MANIFEST
            raise DataError(f"{self.data} has no {split} split with labels (its splits: {others or 'none'}): {advice}")
        left_out = self.not_classes()
        for path in left_out:
            why = "the run has no such class" if classes else "--set 'data_options.manifests=[]' makes it one"
            if not self.listing.sizes(path):
                why = "it has no images"
            elif splits.of_folder(path.name):
                why = "it is left for prediction"
            self.remarks.append(f"{path} is not taken for a class: {why}")
        images = class_folders.find(self.top, classes, without=[path.name for path in left_out])
        test = None if classes else self._from_tables(["test"], images.classes)
        return self._without(images, test) if test else images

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

    def _report_unused(self, train: ImageFiles, heldout: ImageFiles) -> None:
        if others := sorted(self.manifests.split_names() - splits.SPELLINGS.keys()):
            self.remarks.append(f"not used: the splits {abridged(others)}")
        if not self.manifests.rows("train") and not self.manifests.rows(""):
            used = [path for part in (train, heldout) for path in (part.root, *part.path(0).parents)]
            if folders := [path for path in self.folders if path not in used and splits.of_folder(path.name) != "test"]:
                self.remarks.append(f"not read: {abridged(folders)}")
        elif unlisted := self.manifests.unlisted():
            line = f"{len(unlisted):,} images are not in {train.source}, such as {min(unlisted)}"
            # A few notes on the images of class folders are not the data set
            places = Counter(os.path.basename(os.path.dirname(file)) for file in unlisted)
            if self.given is None and sum(places[name] for name in train.classes) > len(train.files):
                raise DataError(f"{line}, though they are in class folders: {CHOICE}")
            self.remarks.append(f"{line}: they are left out")


def _is_first_choice(name: str) -> bool:
    return splits.spelling_in(name) in splits.FIRST_CHOICE
