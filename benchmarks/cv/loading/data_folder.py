"""Decide which folders and tables of an image data set count, by the rules of precedence in docs/data.md."""

import os
from collections.abc import Sequence
from pathlib import Path

from pydantic import Field

from benchmarks.common.loading import labels, side_files, splits
from benchmarks.common.loading.columns import Columns
from benchmarks.common.loading.listing import Listing, subfolders
from benchmarks.common.loading.manifests import Manifests, Rows, has_usual_name
from benchmarks.common.options import Column, Options
from benchmarks.common.wording import abridged
from benchmarks.cv.loading import class_folders, folder_roles, image_tables
from benchmarks.cv.loading.image_files import SUFFIXES
from horovod_dpsgd.errors import DataError

CHOICE = "--set 'data_options.manifests=[FILE,...]' selects tables, and [] the class folders"
COLUMN_OPTION = "--set data_options.{}_column=NAME"
ADVICE_OF_EVALUATE = "a header as in the run's data", "--data-dir FILE scores a table"  # which has no --set


class LayoutOptions(Options):
    """The data_options that say how a folder is read.

    manifests: the tables, relative to the folder (default: they are searched for).
    file_column, label_column, split_column: their columns (default: by the usual names).
    missing_labels: the labels that mean "no label".
    heldout_fraction: hold out this much of each class of the training split (default: 0.1, if no other has labels).
    group_column: images with the same value in it, such as a patient, are all held out or all trained on.
    find_copies: read all files, and treat identical ones likewise (default: up to 100,000 images).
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
    """The manifests and the split folders of `data`. classes: their names, if they are known already.

    Attributes:
        top: The folder of the splits or classes, which may be inside `root`.
        folders: Those in `top`, if they are splits.
        given: The tables that the user has named, or None if they are searched for.
        has_plain_folders: Whether only train/, test/ and the first choices for val/ are splits.
        takes_anything: Whether stray tables and folders count as data, and copies may be on both sides of a split.
    """

    def __init__(self, data: Path, options: LayoutOptions, legacy: Sequence[str], classes: Sequence[str] = ()) -> None:
        self.data = data
        self.options = options
        self.known_classes = classes
        self.root = data.parent if data.is_file() else data
        self.has_plain_folders = "class_folders_only" in legacy and not classes
        self.takes_anything = "unrecorded_splits" in legacy
        self.listing = Listing(self.root, SUFFIXES)
        self.remarks: list[str] = []
        self.unread: list[str] = []  # tables
        self.top = class_folders.unwrapped(self.root, classes, self._data_folders)
        self.folders = class_folders.split_folders(self._data_folders(self.top))
        if self.has_plain_folders:
            self.folders = [path for path in self.folders if path.name in ("train", *splits.FIRST_CHOICE, "test")]
        names = [data.name] if data.is_file() else [] if "class_folders_only" in legacy else options.manifests
        self.given = None if names is None else [self.root / name for name in names]
        self.manifests = self._find_manifests()

    def _data_folders(self, parent: Path) -> list[Path]:
        """Return the folders in `parent` that may be splits or classes."""
        if self.takes_anything:
            return subfolders(parent)
        are_confirmed = self.options.manifests == [] and not self.known_classes
        names = [name for name in self.listing.sizes(parent) if name and (are_confirmed or name in self.known_classes)]
        return sorted({*folder_roles.data_folders(parent, self.listing), *(parent / name for name in names)})

    def not_classes(self) -> list[Path]:
        """Return the folders beside the class folders of data without splits: results, and unlabelled test images."""
        tests = [path for path in subfolders(self.top) if splits.of_folder(path.name) == "test"]
        others = set(subfolders(self.top)).difference(self._data_folders(self.top))
        return sorted(path for path in others.union(tests) if path.name not in self.known_classes)

    def class_sizes(self, split: str) -> dict[str, int]:
        """Return the number of images in each class folder of a split, or nothing if it has no complete ones."""
        if not any(self.listing.counts):  # all images lie in the root, which may take long to list again
            return {}
        if not self.folders:
            parents, without = [self.top] * (split == "train"), self.not_classes()
        else:
            parents = [classes_parent(path) for path in self.folders if splits.named_in(path.name) == split]
            without = []
        sizes = (folder_roles.complete_classes(path, self.listing, without, self.known_classes) for path in parents)
        return next(filter(None, sizes), {})

    def _find_manifests(self) -> Manifests:
        usual = image_tables.COLUMNS | ({"group": ()} if self.options.group_column else {})
        chosen = {role: getattr(self.options, f"{role}_column") for role in usual}
        if self.known_classes and not (self.given or self.listing.tables or self.listing.lists):
            chosen = {}  # the run's columns are not for other data that have class folders
        are_optional = False
        if self.given is None and not chosen.get("label"):
            self._ignore_unrelated_tables()
            wanted = splits.SPELLINGS if self.known_classes else ["train"]
            are_optional = not self.takes_anything and not any(chosen.values()) and any(map(self.class_sizes, wanted))
        if are_optional:
            self._ignore_undocumented_tables()
        column_option, choice = ADVICE_OF_EVALUATE if self.known_classes else (COLUMN_OPTION, CHOICE)
        columns = Columns(usual, "label", column_option, chosen)
        return Manifests(self.listing, columns, self.given, choice, are_optional, by_header_only=self.takes_anything)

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
            is_documented = side_files.DOCUMENTED_TABLE.fullmatch(os.path.basename(path)) is not None
            return is_documented or splits.named_in(path) in unlabelled

        self.unread += [path for path in self.listing.tables + self.listing.lists if not may_count(path)]
        self.listing.tables = list(filter(may_count, self.listing.tables))
        self.listing.lists = list(filter(may_count, self.listing.lists))

    def check_usable(self, split: str, rows: list[Rows]) -> None:
        """Raise DataError unless these rows can take the place of class folders."""
        is_for_training = split not in splits.HELD_OUT and not self.known_classes
        images = image_tables.read(self.root, rows, self.options.missing_labels, is_for_training)
        if not images:
            raise DataError(f"{rows[0].table.path if rows else f'the {split} table'} has no labels")
        total = sum(self.class_sizes(split or "train").values())
        shares_folders = split == "train" and any(splits.named_in(t) in splits.HELD_OUT for t in self.listing.tables)
        if 2 * len(images.files) < total and not shares_folders:
            raise DataError(f"{images.source} labels only {len(images.files):,} of {total:,} images in class folders")
        if not is_for_training and all(table.split in splits.HELD_OUT for table in self.manifests.tables):
            images.numbered_by(self.known_classes or list(self.class_sizes("train")))

    def all_remarks(self) -> list[str]:
        unread = sorted(path for path in self.unread if not path.endswith(".json") or "/" not in path)
        lines = [abridged(unread)] * bool(unread) + self.manifests.problems[:3]
        return [f"not read: {line}; {self.manifests.choice}" for line in lines] + self.manifests.remarks + self.remarks


def classes_parent(folder: Path) -> Path:
    """Return the folder of a split's classes: an archive may have been unpacked into a folder of its own name."""
    inner = folder / folder.name
    return inner if inner.is_dir() and subfolders(folder) == [inner] else folder
