"""Decide which folders and tables of an image data set count, by the rules in docs/data.md."""

import os
import unicodedata
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path

import numpy as np
from pydantic import Field

from benchmarks.common.loading import labels, side_files, splits
from benchmarks.common.loading.columns import Columns
from benchmarks.common.loading.listing import Listing, subfolders
from benchmarks.common.loading.manifests import Manifests, Rows, Table, has_usual_name
from benchmarks.common.options import Column, Options
from benchmarks.common.wording import abridged, not_read
from benchmarks.cv.loading import class_folders, folder_roles, image_tables
from benchmarks.cv.loading.image_files import SUFFIXES, ImageFiles
from horovod_dpsgd.errors import DataError

CHOICE = "--set 'data_options.manifests=[FILE,...]' selects tables, and [] the class folders"
COLUMN_OPTION = "--set data_options.{}_column=NAME"
ADVICE_OF_EVALUATE = "a header as in the run's data", "--data-dir FILE scores a table"  # which has no --set


class LayoutOptions(Options):
    """The data_options that say how a folder is read.

    Attributes:
        manifests: The tables, relative to the folder (default: they are searched for).
        file_column, label_column, split_column: Their columns (default: by the usual names).
        missing_labels: The labels that mean "no label".
        heldout_fraction: Hold out this much of each class of the training split (default: 0.1, if no other has labels).
        group_column: Images with the same value in it, such as a patient, are all held out or all trained on
            (default: by the usual names; "": none).
        find_copies: Read all files, and treat identical ones likewise (default: up to 100,000 images).
    """

    manifests: list[str] | None = None
    file_column: Column | None = None
    label_column: Column | None = None
    split_column: Column | None = None
    group_column: Column | None = None
    find_copies: bool | None = None
    missing_labels: list[str] = Field(list(labels.MISSING))
    heldout_fraction: float | None = Field(None, gt=0, lt=1)


class DataFolder:
    """Finds the manifests and the split folders of an image data set.

    Args:
        data: The folder, or a manifest in it.
        options: What the user has said about its layout.
        classes: Their names, if they are known because a run is to be scored.
        run: The folder of the run, if it has begun already.

    Attributes:
        top: The folder of the splits or classes, which may be inside `root`.
        folders: Those in `top`, if they are splits.
        given: The tables that the user has named, or None if they are searched for.
        unread: The tables that the search does not look at.
    """

    manifests_class = Manifests

    def __init__(
        self,
        data: Path,
        options: LayoutOptions,
        classes: Sequence[str] = (),
        run: Path | None = None,
    ) -> None:
        self.data = data
        self.options = options
        self.known_classes = classes
        self.run = run
        self.root = data.parent if data.is_file() else data
        self.listing = Listing(self.root, SUFFIXES)
        self.remarks: list[str] = []
        self.unread: list[str] = []
        self.top = class_folders.unwrapped(self.root, classes, self._data_folders)
        self.folders = class_folders.split_folders(self._data_folders(self.top))
        self.given: list[Path] | None = None
        if data.is_file():
            self.given = [data]
        elif options.manifests is not None:
            self.given = [self.root / name for name in options.manifests]
        self.manifests = self._find_manifests()

    # ---- folders ----

    def _data_folders(self, parent: Path) -> list[Path]:
        """Return the folders in `parent` that may be splits or classes."""
        are_confirmed = self.options.manifests == [] and not self.known_classes
        names = [name for name in self.listing.sizes(parent) if name and (are_confirmed or name in self.known_classes)]
        found = folder_roles.data_folders(parent, self.listing, self._drops_results())
        return sorted({*found, *(parent / name for name in names)})

    def _drops_results(self) -> bool:
        """Return whether a folder such as outputs/ is no class, however large it is, unless the run has that class."""
        return bool(self.known_classes)

    def not_classes(self) -> list[Path]:
        """Return the folders beside the class folders of data without splits: results, and unlabelled test images."""
        tests = [path for path in subfolders(self.top) if splits.of_folder(path.name) == "test"]
        others = set(subfolders(self.top)).difference(self._data_folders(self.top))
        return sorted(path for path in others.union(tests) if path.name not in self.known_classes)

    def _class_parents(self, split: str) -> list[Path]:
        """Return the folders that may hold the class folders of a split."""
        if self.folders:
            return [classes_parent(path) for path in self.folders if splits.named_in(path.name) == split]
        return [self.top] if split == "train" else []

    def class_sizes(self, split: str) -> dict[str, int]:
        """Return the number of images in each class folder of a split, or nothing if it has no complete ones."""
        if not any(self.listing.counts):  # all images lie in the root, which may take long to list again
            return {}
        for parent in self._class_parents(split):
            without = [] if self.folders else self.not_classes()
            sizes = folder_roles.complete_classes(parent, self.listing, without, self.known_classes)
            if sizes:
                return sizes
        return {}

    def _has_class_folders(self) -> bool:
        """Return whether the folders label the images, so that no table is needed."""
        if self.known_classes:
            return any(map(self.class_sizes, splits.SPELLINGS))
        is_complete = bool(self.class_sizes("train"))
        if self.folders or not is_complete:
            return is_complete
        # outputs/ may be a class, but it does not outweigh the table that labels photos/ beside it
        certain = folder_roles.data_folders(self.top, self.listing, drops_results=True)
        without = [*self.not_classes(), *set(subfolders(self.top)).difference(certain)]
        return bool(folder_roles.complete_classes(self.top, self.listing, without, known=()))

    @cached_property
    def _class_of_folder(self) -> dict[str, str]:
        """The name of the class folder, for each folder of the listing that is in one."""
        class_of = {}
        for split in splits.SPELLINGS:
            classes = self.class_sizes(split)
            for parent in self._class_parents(split):
                prefix = self.listing.prefix(parent)
                for folder in self.listing.counts:
                    name = unicodedata.normalize("NFC", folder.removeprefix(prefix).partition("/")[0])
                    if folder.startswith(prefix) and name in classes:
                        class_of[folder] = name
        return class_of

    # ---- tables ----

    def _find_manifests(self) -> Manifests:
        usual = dict(image_tables.COLUMNS)
        if self.options.group_column:
            usual["group"] = ()
        chosen = {role: getattr(self.options, f"{role}_column") for role in usual}
        if self.known_classes and not (self.given or self.listing.tables or self.listing.lists):
            chosen = {}  # the run's columns are not for other data that have class folders
        are_optional = False
        if self.given is None and not chosen.get("label"):
            self._ignore_unrelated_tables()
            are_optional = not any(chosen.values()) and self._has_class_folders()
        if are_optional:
            self._ignore_undocumented_tables()
        column_option, choice = ADVICE_OF_EVALUATE if self.known_classes else (COLUMN_OPTION, CHOICE)
        columns = Columns(usual, "label", column_option, chosen)
        return self.manifests_class(self.listing, columns, self.given, choice, are_optional)

    def _ignore_unrelated_tables(self) -> None:
        """Beside train/CLASS/, other folders may be other data sets, and tables with unusual names may be notes."""
        if self.root / "train" in self.folders and len(subfolders(self.root / "train")) > 1:
            own = [path for path in self.listing.tables if "/" not in path or splits.named_in(path.partition("/")[0])]
            self.listing.tables = [path for path in own if has_usual_name(os.path.basename(path))]
            self.unread += set(own).difference(self.listing.tables)

    def _ignore_undocumented_tables(self) -> None:
        """Beside complete class folders, a table needs a documented name, unless its split has only loose images."""
        with_images = {splits.named_in(path.name) for path in self.folders if self.listing.sizes(path)} - {""}
        unlabelled = {split for split in with_images if not self.class_sizes(split)}

        def may_count(path: str) -> bool:
            return side_files.is_documented(path) or splits.named_in(path) in unlabelled

        self.unread += [path for path in self.listing.tables + self.listing.lists if not may_count(path)]
        self.listing.tables = list(filter(may_count, self.listing.tables))
        self.listing.lists = list(filter(may_count, self.listing.lists))

    def check_usable(self, split: str, rows: list[Rows]) -> None:
        """Raise DataError unless these rows can take the place of class folders."""
        is_for_training = split not in splits.HELD_OUT and not self.known_classes
        renamed = self.numbered_classes(rows)
        images = image_tables.read(self.root, rows, self.options.missing_labels, is_for_training, renamed)
        if not images:
            table = rows[0].table.path if rows else f"the {split} table"
            raise DataError(f"{table} has no labels")
        total = sum(self.class_sizes(split or "train").values())
        has_heldout_table = any(splits.named_in(table) in splits.HELD_OUT for table in self.listing.tables)
        may_label_few = (split == "train" and has_heldout_table) or self.has_own_classes(images)
        if 2 * len(images.files) < total and not may_label_few:
            raise DataError(f"{images.source} labels only {len(images.files):,} of {total:,} images in class folders")
        if not is_for_training and all(table.split in splits.HELD_OUT for table in self.manifests.tables):
            images.numbered_by(self.known_classes or list(self.class_sizes("train")))

    def has_own_classes(self, images: ImageFiles) -> bool:
        """Return whether a table's labels are not the names of the class folders, so that it counts however short."""
        folders = {name.casefold() for name in self._class_of_folder.values()}
        classes = {images.classes[label].casefold() for label in np.unique(images.labels)}
        return not classes <= folders

    def may_number_classes(self, table: Table) -> bool:
        """Return whether the class folders keep their names if this table only numbers them."""
        if self.options.label_column:
            return False
        return side_files.is_documented(table.path.name) and bool(self._class_of_folder)

    def numbered_classes(self, parts: Sequence[Rows]) -> dict[str, str]:
        """Return the class folder of each label, if these rows only number the folders. Otherwise return nothing."""
        if not all(self.may_number_classes(rows.table) for rows in parts):
            return {}
        return image_tables.numbered_classes(parts, self.options.missing_labels, self._class_of_folder)

    def all_remarks(self) -> list[str]:
        skipped = self.manifests.problems[:3]
        unread = sorted(path for path in self.unread if not path.endswith(".json") or "/" not in path)
        if unread:
            skipped.insert(0, abridged(unread))
        return [not_read(what, self.manifests.choice) for what in skipped] + self.manifests.remarks + self.remarks


def classes_parent(folder: Path) -> Path:
    """Return the folder of a split's classes: an archive may have been unpacked into a folder of its own name."""
    inner = folder / folder.name
    return inner if inner.is_dir() and subfolders(folder) == [inner] else folder
