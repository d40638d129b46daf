"""Decide whether the folders of a data set are classes, mere storage such as images/, or no data, as results/."""

import os
import re
import unicodedata
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks.common.loading import side_files, splits
from benchmarks.common.loading.listing import Listing, raise_unreadable, subfolders, walk
from benchmarks.common.wording import abridged
from benchmarks.cv.loading.class_folders import split_folders
from horovod_dpsgd.errors import DataError

IMAGES = re.compile(r"(jpeg|png|all_)?(images?|imgs?)|jpe?g|png|all|data", re.IGNORECASE)
ANNOTATIONS = re.compile(r"annotations?|labels?|masks|trimaps|segmentation\w*|ground_?truth|gt", re.IGNORECASE)
NUMBERED = re.compile(r"(.*[-_ ])?(images|part|batch|shard|chunk|fold)[-_ ]?\d+", re.IGNORECASE)
UNREAD_IMAGES = (".heic", ".heif", ".jxl", ".dcm", ".nii", ".nii.gz", ".dng", ".cr2", ".nef", ".arw", ".tar", ".zip")
MANIFEST = "list the images in a metadata.csv with the columns file and label (docs/data.md shows how)"
FAR_SMALLER = 5  # a folder such as outputs/ is no class if each other class has more than this many times its images


def data_folders(parent: Path, listing: Listing, drops_results: bool) -> list[Path]:
    """Return the folders at the top of a data set that may be splits or classes.

    Args:
        parent: The folder that holds them.
        listing: The images of the data set.
        drops_results: Whether outputs/ is never a class, nor reports/ if it is less than half as large as a class.
    """
    by_name = listing.sizes(parent)
    sizes = {path: by_name[path.name] for path in subfolders(parent)}
    of_tools = [path for path in sizes if side_files.TOOL_FOLDER.fullmatch(path.name)]
    results = [path for path in sizes if side_files.RESULT_FOLDER.fullmatch(path.name)]
    notes = [path for path in sizes if side_files.NOTES_FOLDER.fullmatch(path.name)]
    others = {path: size for path, size in sizes.items() if size and path not in of_tools + results + notes}
    if not others:
        has_classes = not drops_results and any(sizes[path] for path in results + notes)
        return [path for path in sizes if not has_classes or (sizes[path] and path not in of_tools)]

    def smaller(folders: list[Path], factor: int) -> list[Path]:
        if len(others) == 1 and set(listing.sizes(*others)) == {""}:  # coins/ needs notes/ as its second class
            return [path for path in folders if not sizes[path]]
        return [path for path in folders if factor * sizes[path] < min(others.values())]

    if drops_results or _are_splits(list(others)):
        dropped = of_tools + results + smaller(notes, 2)
    else:
        dropped = of_tools + smaller(results + notes, FAR_SMALLER)
    return [path for path in sizes if path not in dropped and (sizes[path] or _lacks_its_images(path))]


def _are_splits(folders: list[Path]) -> bool:
    """Return whether these are splits, or the one folder around them. Results beside them are no class."""
    if split_folders(folders):
        return True
    return len(folders) == 1 and _are_splits(subfolders(folders[0]))


def _lacks_its_images(folder: Path) -> bool:
    """Return whether a folder without readable images was probably meant to have some, so that it must be refused."""
    names = (name.lower() for _, name in walk(folder, raise_unreadable))
    if folder.name.lower() in ("train", *splits.FIRST_CHOICE):
        return True
    return os.access(folder, os.R_OK) and (not os.listdir(folder) or any(n.endswith(UNREAD_IMAGES) for n in names))


def complete_classes(parent: Path, listing: Listing, without: Sequence[Path], known: Sequence[str]) -> dict[str, int]:
    """Return the number of images in each class folder, or nothing if the folders alone do not label the images.

    Args:
        parent: The folder of the class folders.
        listing: The images of the data set.
        without: Folders that are no classes.
        known: The classes of a run, if these images are to be scored.
    """
    found = listing.sizes(parent)
    loose = found.pop("", 0)
    sizes = {unicodedata.normalize("NFC", name): size for name, size in found.items() if parent / name not in without}
    if known:
        return sizes if sizes.keys() & known and loose < sum(sizes.values()) else {}
    stored = sum(size for name, size in sizes.items() if IMAGES.fullmatch(name) or NUMBERED.fullmatch(name))
    are_most_in_classes = 2 * (loose + stored) < sum(sizes.values())
    if len(sizes) > 1 and are_most_in_classes and not _has_masks(list(sizes)):
        return sizes
    return {}


def _has_masks(names: Sequence[str]) -> bool:
    return any(map(IMAGES.fullmatch, names)) and any(map(ANNOTATIONS.fullmatch, names))


def check_classes(parent: Path, names: Sequence[str]) -> Iterator[str]:
    """Yield a warning if some folders do not sound like classes. Raises DataError for images beside their masks."""
    advice = f"{MANIFEST}, or confirm the folders with --set 'data_options.manifests=[]'"
    if _has_masks(names):
        raise DataError(f"the folders in {parent} ({abridged(names)}) do not look like classes: {advice}")
    kinds = IMAGES, ANNOTATIONS, NUMBERED, side_files.TOOL_FOLDER, side_files.RESULT_FOLDER, side_files.NOTES_FOLDER
    doubtful = [name for name in names if any(kind.fullmatch(name) for kind in kinds)]
    if doubtful:
        yield f"warning: {abridged(doubtful)} in {parent} are taken for classes: if they are not, {advice}"
