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
from benchmarks.common.loading import groups, splits
from benchmarks.common.loading.columns import are_predictions
from benchmarks.common.loading.listing import subfolders
from benchmarks.common.loading.manifests import Rows
from benchmarks.common.wording import abridged, not_read
from benchmarks.cv.loading import class_folders, folder_roles, holding_out, image_tables
from benchmarks.cv.loading.class_folders import LIST_THEM
from benchmarks.cv.loading.data_folder import CHOICE, COLUMN_OPTION, DataFolder, LayoutOptions, classes_parent
from benchmarks.cv.loading.image_files import ImageFiles, with_ranges
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.training.storage.data_record import PROBES, count_among

MAX_COMPARED = 100_000  # training images, up to which copies are looked for by default
SCORE_THEM = "evaluate --split NAME scores such a split"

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
    run: Path | None = None,
    kind: type[Layout] | None = None,
) -> list[ImageFiles]:
    """Return the training part and the held-out part of a folder or manifest.

    Args:
        data: The folder or manifest.
        heldout: The first of these splits that has labels is held out.
        options: What the user has said about the layout.
        may_hold_out: Whether a fraction of each class is held out otherwise. A named data set must have its own split,
            or its results would not be comparable.
        run: The folder of the run, if it has begun already.
        kind: The class that reads the folder (default: `Layout`).

    Raises:
        DataError: If the data are unusable.
    """
    layout = (kind or Layout)(data, options, run=run)
    return layout.once((heldout, may_hold_out), lambda: layout.parts(heldout, may_hold_out))


def read_split(
    data: Path,
    split: str | None,
    classes: Sequence[str],
    options: LayoutOptions = DEFAULTS,
    run: Path | None = None,
    kind: type[Layout] | None = None,
) -> ImageFiles:
    """Return the labelled images of a split; by default of valid, else of test, else all. No training split is needed.

    The labels are indices into `classes`, of which some may have no images. Raises DataError if the split is missing,
    or has another class. The other arguments are as in `find_parts`.
    """
    layout = (kind or Layout)(data, options.model_copy(update={"group_column": None}), classes, run)
    return layout.once((split, classes), lambda: [layout.only(split, tuple(classes)).with_digests(PROBES)])[0]


class Layout(DataFolder):
    """Reads the splits of a data folder.

    The rules are frozen, and tests/released/layouts holds them to that. A folder that they misread needs a manifest.
    """

    _renamed: dict[str, str]  # as in `image_tables.read`

    def once(self, request: object, find: Callable[[], list[ImageFiles]]) -> list[ImageFiles]:
        """Return the parts that `find` does, from the cache if it would have to read manifests again."""

        def make() -> list[ImageFiles]:
            if self.manifests.are_optional:
                self.manifests.keep_usable(self.check_usable)
            self._renamed = self._classes_by_number()
            self._warn_of_predictions()
            first, *others = find()
            used = tuple(os.path.relpath(table.path, self.root) for table in self.manifests.tables)
            remarks = dict.fromkeys([*first.remarks, *self.all_remarks()])
            return [replace(first, remarks=tuple(remarks), tables=used), *others]

        tables = self.manifests.tables
        if not tables:
            return with_ranges(make())
        options = self.options.model_dump(include=set(LayoutOptions.model_fields)), type(self).__name__
        files = self.data, fingerprint(table.path for table in tables), sorted(self.listing.counts.items())
        return with_ranges(image_tables.cached((request, options, tables, files, self.all_remarks()), make))

    def parts(self, heldout: Sequence[str], may_hold_out: bool) -> list[ImageFiles]:
        train = self._from_tables(["train", ""]) or self._training_folders()
        compares = self.options.find_copies
        if compares is None:
            compares = len(train.files) <= MAX_COMPARED
        other = None if self.options.heldout_fraction else self._heldout_split(heldout, train)
        if other:
            at_most = None if compares else PROBES
            train = self._without(train, other).with_digests(at_most)
            other = other.with_digests(at_most)
            if compares:
                train = self._without_copies(train, other)
        elif may_hold_out or self.options.heldout_fraction:
            train, other = self._hold_out(train, compares)
        else:
            raise DataError(f"{self.root} has no {heldout[0]} split with labels; task folder holds out a tenth")
        self._report_unused(train, other)
        count = count_among(other.groups, train.groups)
        if count:
            self.remarks.append(f"warning: {count:,} held-out images share a {self.options.group_column} with training")
        missing = [train.classes[label] for label in np.setdiff1d(np.arange(len(train.classes)), other.labels)]
        if missing:
            lacking = f"{other.source} has no images of {abridged(missing)}"
            self.remarks.append(f"warning: {lacking}: the model is evaluated on the other classes")
        return [train, other]

    def _training_folders(self) -> ImageFiles:
        self._check_has_true_labels()
        train = self._from_folders("train") or self._unsplit("train")
        self._check_classes(train)
        return train

    def _check_has_true_labels(self) -> None:
        has_one_folder = sum(splits.of_folder(folder) not in splits.HELD_OUT for folder in self.listing.counts) < 2
        if self.manifests.predictions and has_one_folder:
            table = self.root / self.manifests.predictions[0]
            raise DataError(f"the only labels are in {table}, which predict wrote: to use them, pass it as --data-dir")

    def _check_classes(self, train: ImageFiles) -> None:
        if self.given is None:
            self.remarks += folder_roles.check_classes(train.root, train.classes)

    def _heldout_split(self, names: Sequence[str], train: ImageFiles) -> ImageFiles | None:
        try:
            return self._first_of(names, train.classes)
        except DataError as error:
            if not (self.manifests.are_optional and self._training_rows()):
                raise
            raise DataError(f"{error}. The training labels are from {train.source}: {CHOICE}") from error

    def _training_rows(self) -> list[Rows]:
        return self.manifests.rows("train") + self.manifests.rows("")

    def _classes_by_number(self) -> dict[str, str]:
        """Return the class folder of each label, if the tables only number them. Those for training decide for all."""
        if not any(map(self.may_number_classes, self.manifests.tables)):
            return {}
        rows = self._training_rows() or self.manifests.rows("valid") or self.manifests.rows("test")
        renamed = self.numbered_classes(rows)
        known = set(self.known_classes)
        if known >= renamed.keys() and not known >= set(renamed.values()):  # the run's classes are the numbers
            return {}
        if renamed and not self.known_classes:
            table = rows[0].table
            option = COLUMN_OPTION.format("label").replace("NAME", table.columns["label"])
            self.remarks.append(
                f"warning: {table.path} only numbers the class folders, which keep their names; "
                f"{option} makes the numbers the classes"
            )
        return renamed

    def _hold_out(self, images: ImageFiles, compares: bool) -> Sequence[ImageFiles]:
        fraction = self.options.heldout_fraction or splits.FRACTION
        rows = self._training_rows()
        if self.options.group_column is None and rows:
            images = self._with_groups(images, rows)
        if compares:
            return self._split(images.with_digests(), fraction)
        if self.options.find_copies is None:
            advice = "--set data_options.find_copies=true checks"
            self.remarks.append(f"warning: copies may be on both sides of the split: {advice}")
        return [part.with_digests(PROBES) for part in holding_out.split(images, fraction, joins_copies=False)]

    def _split(self, images: ImageFiles, fraction: float) -> Sequence[ImageFiles]:
        return holding_out.split(images, fraction, joins_copies=True)

    def _without_copies(self, train: ImageFiles, heldout: ImageFiles) -> ImageFiles:
        return holding_out.without_copies(train, heldout)

    def _with_groups(self, images: ImageFiles, rows: list[Rows]) -> ImageFiles:
        """Return the images with the groups that a column of their tables has, such as the patients that they show."""
        columns = image_tables.possible_groups(rows, images)
        column = groups.choose(columns, images.labels.tolist(), images.source)
        if not column:
            return images
        self.remarks.append(groups.remark(column))
        return replace(images, groups=columns[column])

    def _warn_of_predictions(self) -> None:
        """Warn of the tables that `predict` wrote, unless the user has named another column than its classes."""
        for table in self.manifests.tables:
            if table.columns["label"] == "class" and are_predictions(self.manifests.columns.header(table.path)):
                self.remarks.append(f"warning: the labels in {table.path} are predictions, and are taken as true")

    def _first_of(self, names: Sequence[str], classes: tuple[str, ...]) -> ImageFiles | None:
        """Return the first of these splits that has labels."""
        for name, fits in self._in_order(names):
            images = self._from_tables([name], classes, fits) or self._from_folders(name, classes, fits)
            if images:
                if names[0] == "valid" and not self.known_classes:
                    self._report_other_validation_rows(name, fits)
                return replace(images, split=name)
        return None

    def _in_order(self, names: Sequence[str]) -> list[tuple[str, Fits | None]]:
        """Return the splits by rank: val, then dev and eval, then class folders in test/, and then holdout."""
        wanted: list[tuple[str, Fits | None]] = []
        if names and names[0] == "valid":
            wanted.append(("valid", _is_first_choice))
            has_test = self.top / "test" in self.folders and self.class_sizes("test")
            if has_test:
                wanted.append(("valid", is_second_choice))
            if has_test and "test" in names:
                wanted.append(("test", None))
        return wanted + [(name, None) for name in names]

    def only(self, name: str | None, classes: tuple[str, ...]) -> ImageFiles:
        is_whole_table = self.data.is_file() and "split" not in self.manifests.tables[0].columns
        if self.data.is_file():
            self.folders = []
        images = None
        if name:
            images = self._named(name.lower(), classes)
        elif not is_whole_table:
            images = self._first_of(splits.HELD_OUT, classes)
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
            fitting = (some.where_split(fits, self.root) for some in rows)
            rows = [some for some in fitting if some.files]
        if not rows:
            return None
        images = image_tables.read(self.root, rows, self.options.missing_labels, not classes, self._renamed)
        if not images:
            line = f"{rows[0].table.path}: the column {rows[0].table.columns['label']} has no labels"
            if not classes:
                raise DataError(line)
            option = self.manifests.columns.option.format("label")
            self.remarks.append(f"warning: {line} for the {names[0]} split; name another with {option}")
            return None
        if not classes:
            return images
        cells = sorted({cell for some in rows for cell in some.split_cells} - {""})
        if cells:
            images = replace(images, source=f"{images.source} ({abridged(cells)})")
        return images.numbered_by(classes)

    def _from_folders(
        self, split: str, classes: tuple[str, ...] | None = None, fits: Fits | None = None
    ) -> ImageFiles | None:
        folders = [path for path in self.folders if not fits or fits(path.name)]
        if classes and fits is is_second_choice:  # eval/ may hold the results on test/
            folders = [path for path in folders if _has_any_class(classes_parent(path), classes)]
        folder = splits.folder_of(split, folders)
        if not folder:
            return None
        folder = classes_parent(folder)
        if classes and self._is_unlabelled(folder, split, classes):
            what = f"{folder}, which has no class folders and is left for prediction"
            self.remarks.append(not_read(what, self.manifests.choice))
            return None
        if self.manifests.problems and not classes and len(subfolders(folder)) < 2:
            raise DataError(self.manifests.problems[0])
        return class_folders.find(folder, classes)

    def _is_unlabelled(self, folder: Path, split: str, classes: Sequence[str]) -> bool:
        has_classes = len(subfolders(folder)) >= 2 or _has_any_class(folder, classes)
        return not has_classes and (split == "test" or bool(self.manifests.tables))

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
            self.remarks.append(f"warning: {path} is not taken for a class: {self._why_no_class(path)}")
        images = class_folders.find(self.top, classes, without=[path.name for path in left_out])
        test = None if classes else self._from_tables(["test"], images.classes)
        return self._without(images, test) if test else images

    def _why_no_class(self, folder: Path) -> str:
        if not self.listing.sizes(folder):
            return "it has no images"
        if splits.of_folder(folder.name):
            return f"it is left for prediction; to use it, {LIST_THEM}"
        if self.known_classes:
            return "the run has no such class"
        return "--set 'data_options.manifests=[]' makes it one"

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
            line = f"{train.source}: left out {common.sum():,} images that {heldout.source} has too"
            self.remarks.append(f"warning: {line}; {CHOICE}")
        return train.select(~common)

    def _report_unused(self, train: ImageFiles, heldout: ImageFiles) -> None:
        others = sorted(self.manifests.split_names() - splits.SPELLINGS.keys())
        if others:
            self.remarks.append(not_read(f"the splits {abridged(others)}", SCORE_THEM))
        folders = self._unused_folders(train, heldout)
        if self._training_rows():  # other folders are reported by their images
            folders = [path for path in folders if splits.of_folder(path.name) == "valid"]
            self._report_unlisted(train)
        if folders:
            self.remarks.append(not_read(abridged(folders), f"to use them, {LIST_THEM}"))

    def _unused_folders(self, train: ImageFiles, heldout: ImageFiles) -> list[Path]:
        """Return the unread folders of images beside the splits or the folder around them, except for test/."""
        parents = [path for path in self.top.parents if path.is_relative_to(self.root)]
        if self.folders:
            parents.append(self.top)
        folders = [parent / name for parent in parents for name in sorted(self.listing.sizes(parent)) if name]
        places = [heldout.root / os.fsdecode(name) for name in {os.path.dirname(file) for file in heldout.files}]
        used = {path for place in (train.root, *places) for path in (place, *place.parents)}
        return [path for path in folders if path not in used and splits.of_folder(path.name) != "test"]

    def _report_unlisted(self, train: ImageFiles) -> None:
        unlisted = self.manifests.unlisted()
        if not unlisted:
            return
        line = f"{len(unlisted):,} images are not in {train.source}, such as {min(unlisted)}"
        # A few notes on the images of class folders are not the data set
        is_meant = self.given is not None or (self.manifests.are_optional and self.has_own_classes(train))
        places = Counter(os.path.basename(os.path.dirname(file)) for file in unlisted)
        if not is_meant and sum(places[name] for name in train.classes) > len(train.files):
            raise DataError(f"{line}, though they are in class folders: {CHOICE}")
        self.remarks.append(f"warning: {line}: they are left out; {CHOICE}")

    def _report_other_validation_rows(self, split: str, fits: Fits | None) -> None:
        """Warn of the rows that rank below the held-out split, which `split` and `fits` have selected."""
        if split == "valid" and not fits:
            return
        for rows in self.manifests.rows("valid"):
            others = rows.where_split(lambda name: not (fits and fits(name)), self.root)
            if others.files:
                names = sorted(set(others.split_cells) - {""}) or [f"{len(others.files):,} rows"]
                self.remarks.append(not_read(f"{abridged(names)} in {rows.table.path}", SCORE_THEM))


def _has_any_class(folder: Path, classes: Sequence[str]) -> bool:
    return any(path.name in classes for path in subfolders(folder))


def _is_first_choice(name: str) -> bool:
    return splits.spelling_in(name) in splits.FIRST_CHOICE


def is_second_choice(name: str) -> bool:
    return splits.spelling_in(name) in splits.SECOND_CHOICE
