"""How earlier releases have found and split images. See `horovod_dpsgd.training.migrate.data`.

Each class says what differs from the next later one. tests/released/layouts compares them with the releases.
"""

import math
from collections.abc import Sequence
from itertools import islice
from pathlib import Path

from benchmarks.common.loading import splits, tables
from benchmarks.common.loading.columns import holds_predictions
from benchmarks.common.loading.listing import subfolders
from benchmarks.common.loading.manifests import Manifests, Rows, Table, has_usual_name
from benchmarks.common.migrate import ManifestsOf12, ManifestsOf13
from benchmarks.cv.loading import holding_out
from benchmarks.cv.loading.image_files import ImageFiles
from benchmarks.cv.loading.layouts import Fits, Layout, is_second_choice
from horovod_dpsgd.training.migrate.data import Layouts, unrecorded_layouts


def layout_of(run: Path | None) -> type[Layout]:
    """Return the class that finds the images of a run, which may be a stored one without a record."""
    return LAYOUTS[unrecorded_layouts(run)]


class LayoutOf25(Layout):
    """A column of groups counts only if it is named, and copies of held-out images are trained on."""

    def _with_groups(self, images: ImageFiles, rows: list[Rows]) -> ImageFiles:
        return images

    def _without_copies(self, train: ImageFiles, heldout: ImageFiles) -> ImageFiles:
        return train


class LayoutOf13(LayoutOf25):
    """outputs/ is never a class, a table that only numbers the class folders makes the numbers the classes, one beside
    class folders must label half of the images, and class folders in test/ are held out rather than dev or eval."""

    manifests_class = ManifestsOf13

    def _drops_results(self) -> bool:
        return True

    def may_number_classes(self, table: Table) -> bool:
        return False

    def has_own_classes(self, images: ImageFiles) -> bool:
        return False

    def _check_has_true_labels(self) -> None:
        pass

    def _in_order(self, names: Sequence[str]) -> list[tuple[str, Fits | None]]:
        return [(name, fits) for name, fits in super()._in_order(names) if fits is not is_second_choice]


class LayoutOf12(LayoutOf25):
    """Every folder may be a class, and every table with the columns counts. All names of the validation split rank
    alike, and copies may be on both sides of the run's own split. Numbers in a table are the classes."""

    manifests_class = ManifestsOf12

    def _data_folders(self, parent: Path) -> list[Path]:
        return subfolders(parent)

    def _has_class_folders(self) -> bool:
        return False

    def may_number_classes(self, table: Table) -> bool:
        return False

    def _check_classes(self, train: ImageFiles) -> None:
        pass

    def _in_order(self, names: Sequence[str]) -> list[tuple[str, Fits | None]]:
        return [(name, None) for name in names]

    def _split(self, images: ImageFiles, fraction: float) -> Sequence[ImageFiles]:
        return holding_out.split(images, fraction, joins_copies=False)

    def _find_manifests(self) -> Manifests:
        if self.given is None and self.run:
            self._ignore_later_predictions(self.run)
        return super()._find_manifests()

    def _ignore_later_predictions(self, run: Path) -> None:
        """Leave out what `predict` wrote after the run began.

        Copying the data also makes a table newer. So it stays if the run has no other source for its classes.
        """
        begun = min((path.lstat().st_mtime for path in run.glob("*")), default=math.inf)
        folders = {name for folder in self.listing.counts for name in folder.split("/")}
        for name in list(self.listing.tables):
            path = self.root / name
            if has_usual_name(path.name) or not holds_predictions(path) or path.stat().st_mtime < begun:
                continue
            classes = (tables.as_text(row.get("class")) for row in islice(tables.records(path), tables.ROWS))
            if len(self.listing.tables) > 1 or folders.issuperset(classes):
                self.listing.tables.remove(name)
                self.unread.append(name)


class LayoutOf10(LayoutOf12):
    """Tables are ignored, and only train/, test/ and the first choices for val/ are splits."""

    def _find_manifests(self) -> Manifests:
        if not self.known_classes:
            self.folders = [path for path in self.folders if path.name in ("train", *splits.FIRST_CHOICE, "test")]
        if not self.data.is_file():
            self.given = []
        return super()._find_manifests()

    def _is_unlabelled(self, folder: Path, split: str, classes: Sequence[str]) -> bool:
        return bool(self.known_classes) and super()._is_unlabelled(folder, split, classes)


LAYOUTS: dict[Layouts, type[Layout]] = {
    Layouts.FORMAT_10: LayoutOf10,
    Layouts.FORMAT_12: LayoutOf12,
    Layouts.FORMAT_13: LayoutOf13,
    Layouts.FORMAT_25: LayoutOf25,
    Layouts.TODAY: Layout,
}
