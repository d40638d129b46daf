"""Turn the rows of manifests into labelled images, and cache these lists."""

import json
import os
import uuid
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np

from benchmarks.common.cache import cache_folder, key_of, load_or_create
from benchmarks.common.loading import groups, labels, splits, tables
from benchmarks.common.loading.columns import FILE_NAMES, SPLIT_NAMES
from benchmarks.common.loading.manifests import Rows, likely_groups
from benchmarks.common.wording import abridged
from benchmarks.cv.loading.image_files import ARRAYS, ImageFiles
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system.files import atomic_file
from horovod_dpsgd.training.storage.data_record import UNKNOWN

COLUMNS: dict[str, Sequence[str]] = {
    "file": (
        "image img images",
        f"{FILE_NAMES} image_path img_path image_file image_file_name image_file_path",
        "image_id image_name img_id img_name photo picture",
        "id id_code",
        "name",
    ),
    "label": (
        "label labels class category target",
        "class_name label_name category_name breed species diagnosis fine_label coarse_label",
        "class_id label_id category_id",
    ),
    "split": SPLIT_NAMES,
}
DESCRIBED = ("classes", "source", "remarks", "split", "tables")  # the fields of `ImageFiles` that are cached as JSON
FORMAT = 5  # of the cached lists: increase it when the same tables give other samples
SKIPPED_ROWS = {  # why rows are left out, and what changes that
    "without a label": "--set 'data_options.missing_labels=[]' makes labels such as NA classes",
    "without a file": "--set data_options.file_column=NAME reads the files from another column",
    "that repeat another": "each image counts once",
}


def read(
    root: Path, parts: Sequence[Rows], missing: Collection[str], for_training: bool, renamed: Mapping[str, str]
) -> ImageFiles | None:
    """Return the images of these rows in the order of class folders, or None if no row has a label.

    Args:
        root: The folder of the data set.
        parts: The rows of one split.
        missing: The labels that mean "no label".
        for_training: Whether to check that the labels are classes.
        renamed: The class of each label that is not its name.

    Raises:
        DataError: If most files are missing, if a file has two labels, or if the labels are not classes.
    """
    source = abridged(list(dict.fromkeys(rows.table.path for rows in parts)), 2)
    declared: dict[str, None] = {}  # the classes in the schemas, in their order
    label_of: dict[str, str] = {}
    skipped: dict[str, list[str]] = defaultdict(list)
    for rows in parts:
        declared |= dict.fromkeys(_schema(rows))
        names = {cell: renamed.get(name, name) for cell, name in _labels(rows, missing).items()}
        for row, (file, cell) in enumerate(zip(rows.files, rows.cells["label"], strict=True)):
            if not names[cell]:
                skipped["without a label"].append(file)
            elif row in rows.missing:
                skipped["without a file"].append(file)
            elif file not in label_of:
                label_of[file] = names[cell]
            elif label_of[file] == names[cell]:
                skipped["that repeat another"].append(file)
            else:
                raise DataError(f"{source}: {file} has two labels, {label_of[file]} and {names[cell]}, but needs one")
    lost = skipped.get("without a file", [])
    if len(lost) > len(label_of):
        raise DataError(
            f"{source}: {len(lost):,} of its files are not in {root} ({abridged(lost, 2)}). If the column "
            f"{parts[0].table.columns['file']} does not name them, use --set data_options.file_column=NAME"
        )
    if not label_of:
        return None
    remarks = [
        f"left out {len(files):,} rows {why} ({abridged(files, 2)}); {SKIPPED_ROWS[why]}"
        for why, files in skipped.items()
    ]
    counts = Counter(label_of.values())
    classes = tuple(declared | dict.fromkeys(sorted(counts)))
    if for_training and not declared:
        classes = labels.classes(counts, source)
        remarks += [*labels.doubts(counts), *_disagreement(label_of)]
    numbers = np.repeat(np.arange(len(classes)), [counts[name] for name in classes])
    warnings = tuple(f"warning: {source}: {line}" for line in remarks)
    files = _in_order(label_of, classes)
    return ImageFiles(root, classes, files, numbers, source, warnings, groups=_groups(parts, files))


def _schema(rows: Rows) -> list[str]:
    if rows.table.one_hot:
        return []
    return tables.class_names(rows.table.path, rows.table.columns["label"])


def _labels(rows: Rows, missing: Collection[str]) -> dict[str, str]:
    """Return the label that each cell of the label column stands for, or "" for none."""
    schema = _schema(rows)
    return {cell: labels.class_name(cell, schema, str(rows.table.path), missing) for cell in set(rows.cells["label"])}


def numbered_classes(parts: Sequence[Rows], missing: Collection[str], class_of: Mapping[str, str]) -> dict[str, str]:
    """Return the class folder of each label, if the labels only number these folders. Otherwise return nothing.

    Args:
        parts: The rows of tables.
        missing: The labels that mean "no label".
        class_of: For each folder of images, the name of the class folder that it is in.
    """
    numbers = set[str]()
    pairs = set[tuple[str, str]]()
    for rows in parts:
        names = _labels(rows, missing)
        numbers.update(filter(None, names.values()))
        if not all(map(labels.INTEGER.fullmatch, numbers)):
            return {}
        for file, cell in zip(rows.files, rows.cells["label"], strict=True):
            name = class_of.get(file[: file.rfind("/") + 1])
            if name and names[cell]:
                pairs.add((names[cell], name))
    classes = dict(pairs)
    is_one_to_one = len(numbers) == len(classes) == len(pairs) == len(set(classes.values()))
    if is_one_to_one and not numbers <= set(class_of.values()):
        return classes
    return {}


def _groups(parts: Sequence[Rows], files: np.ndarray) -> np.ndarray:
    """Return a number for the group of each file, or 0 if its cell is empty. Without that column, return none."""
    if not all("group" in rows.cells for rows in parts):
        return np.empty(0, np.uint64)
    cells = [cell for rows in parts for cell in rows.cells["group"]]
    return groups.numbers(cells)[_rows_of(files, parts)]


def possible_groups(parts: Sequence[Rows], images: ImageFiles) -> dict[str, np.ndarray]:
    """Return the `ImageFiles.groups` by each column whose name suggests groups."""
    columns = likely_groups(parts)
    rows = _rows_of(images.files, parts) if columns else []
    return {name: groups.numbers(cells)[rows] for name, cells in columns.items()}


def _rows_of(files: np.ndarray, parts: Sequence[Rows]) -> list[int]:
    """Return the index of each file among all these rows."""
    row_of = {file: row for row, file in enumerate(file for rows in parts for file in rows.files)}
    return [row_of[os.fsdecode(file)] for file in files]


def _disagreement(label_of: dict[str, str]) -> Iterator[str]:
    """Yield a line if the images are in several folders, which are not named after their labels."""
    placed = Counter((file.rpartition("/")[0], label) for file, label in label_of.items() if not file.startswith("/"))
    others = [(folder, label) for folder, label in placed if label not in folder.split("/")]
    if others and len({folder for folder, _ in placed}) > 1:
        count = sum(placed[pair] for pair in others)
        folder, label = others[0]
        yield (
            f"its labels are used, not the folders' names, which differ for {count:,} images ({label} in {folder}/); "
            "--set 'data_options.manifests=[]' reads class folders"
        )


def _in_order(label_of: dict[str, str], classes: Sequence[str]) -> np.ndarray:
    """Sort the files as they would be in class folders, so that every layout gives the same run."""
    by_class: dict[str, list[str]] = {name: [] for name in classes}
    for file, label in label_of.items():
        by_class[label].append(file)

    def name_in_class(file: str) -> str:
        label = label_of[file]
        below = "" if file.startswith("/") or label in splits.SPLITS else f"/{file}".partition(f"/{label}/")[2]
        return below or file.rpartition("/")[2]

    ordered = (sorted(files, key=name_in_class) for files in by_class.values())
    return np.concatenate([np.array(list(map(os.fsencode, files)), bytes) for files in ordered])


def cached(state: object, make: Callable[[], list[ImageFiles]]) -> list[ImageFiles]:
    """Return what `make` does, mapped from the cache, so that one rank of a host reads the tables for all.

    It is called again when `state` changes, or a folder of the images does, or a file with a digest.
    """
    folder = cache_folder("manifests") / key_of((FORMAT, state))

    def save() -> None:
        descriptions = []
        for number, part in enumerate(make()):
            for key in ARRAYS:
                with atomic_file(folder / f"{number}-{key}.npy", uuid.uuid4().hex) as file:
                    np.save(file, getattr(part, key))
            places = map(os.fsdecode, {name.rpartition(b"/")[0] for name in part.files})
            times = {place: (part.root / place).stat().st_mtime_ns for place in places}
            fields = {key: getattr(part, key) for key in DESCRIBED}
            descriptions.append((str(part.root), fields, times, _state_of_digests(part)))
        with atomic_file(folder / "parts.json", uuid.uuid4().hex) as file:
            file.write(json.dumps(descriptions).encode())

    return load_or_create(folder, lambda: _load(folder), save, "the list of images to the cache")


def _state_of_digests(part: ImageFiles) -> str:
    return key_of(part.select(np.flatnonzero(part.digests != UNKNOWN)).state())


def _load(folder: Path) -> list[ImageFiles] | None:
    """Return the cached parts, or None if they are missing, damaged or out of date."""
    parts: list[ImageFiles] = []
    try:
        for root, fields, times, state in json.loads((folder / "parts.json").read_text()):
            if any(Path(root, place).stat().st_mtime_ns != time for place, time in times.items()):
                return None
            fields = {key: tuple(value) if isinstance(value, list) else value for key, value in fields.items()}
            fields |= {key: np.load(folder / f"{len(parts)}-{key}.npy", mmap_mode="r") for key in ARRAYS}
            parts.append(ImageFiles(Path(root), **fields))
            if _state_of_digests(parts[-1]) != state:
                return None
    except OSError, ValueError, EOFError:
        return None
    return parts
