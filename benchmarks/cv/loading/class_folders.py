"""Find images that have one folder for each class: the layout of ImageNet and of torchvision's ImageFolder."""

import os
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import islice
from pathlib import Path

import numpy as np

from benchmarks.common.loading import splits
from benchmarks.common.loading.ignored_files import is_ignored
from benchmarks.common.loading.listing import raise_unreadable, subfolders, walk
from benchmarks.cv.loading.image_files import INSPECTED, SUFFIXES, ImageFiles
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system import text_files

LAYOUT = "/CLASS/"  # in `ImageFiles.source`
ANNOTATIONS = "val_annotations.txt"  # Tiny ImageNet's: a file of val/images/ and its class in each line
SOLUTION = "LOC_val_solution.csv"  # the same for ImageNet's val/; Kaggle puts it up to four folders above
UNSORTED = "ILSVRC2012_val_"  # how the names of ImageNet's validation images begin
SORTING = "https://raw.githubusercontent.com/soumith/imagenetloader.torch/master/valprep.sh"
ARCHIVE = re.compile(r"[^.].*\.(tar|tar\.\w+|tgz|zip)")
LIST_THEM = "list all images in a table for --set 'data_options.manifests=[FILE]'"
ONE_CLASS = re.compile(r"n\d{8}\.tar")  # ImageNet's archives


def unwrapped(root: Path, classes: Sequence[str], folders_in: Callable[[Path], list[Path]]) -> Path:
    """Return the folder of the splits or classes, which may be the only folder in `root`, as archives are unpacked."""
    inner = folders_in(root)
    is_wrapper = len(inner) == 1 and not splits.of_folder(inner[0].name) and inner[0].name not in classes
    return unwrapped(inner[0], classes, folders_in) if is_wrapper and subfolders(inner[0]) else root


def split_folders(folders: list[Path]) -> list[Path]:
    """Return the folders if they are splits, and none if they are classes, such as bus, car and train."""
    named = [path for path in folders if splits.named_in(path.name)]
    return folders if 2 * len(named) > len(folders) or any(map(subfolders, named)) else []


def find(root: Path, classes: tuple[str, ...] | None = None, without: Sequence[str] = ()) -> ImageFiles:
    """Return the images below `root`. Raises DataError if there are none.

    Args:
        root: The folder of the class folders.
        classes: Those of the training part, of which some may have no images here. By default every folder is a class,
            and DataError is raised for a folder without images.
        without: Folders that are not classes.
    """
    solved = _kaggle_validation(root) if classes else {}
    if solved:
        return _labelled(root, solved, classes)
    by_class: dict[str, list[bytes]] = {}
    left_out: Counter[str] = Counter()
    for name, folders in _class_folders(root, without).items():
        by_class[name], others = _images_below(root, folders)
        if not by_class[name] and classes is None:
            if others[".tar"]:
                raise DataError(f"{root / folders[0]}: {_advice(root / folders[0])}")
            held = f", only {_counts_by_suffix(others)}" if others else ""
            raise DataError(f"class folder {root / folders[0]} has no images ({', '.join(SUFFIXES)}){held}")
        if others[".cls"]:
            _check_one_class(root / folders[0])
        left_out += others
    if list(by_class) == ["images"] and classes and (root / ANNOTATIONS).is_file():
        by_class = _annotated(by_class["images"], root / ANNOTATIONS)
    if not any(by_class.values()):
        raise DataError(f"the class folders in {root} have no images ({', '.join(SUFFIXES)})")
    remarks = []
    unsorted = len(_names_of_images(root))
    if unsorted:
        advice = f"move them into {root}/CLASS/, or {LIST_THEM}"
        remarks.append(f"warning: {root}: left out {unsorted:,} images in no class folder: {advice}")
    if left_out:
        remarks.append(f"warning: {root}: left out files without an image suffix: {_counts_by_suffix(left_out)}")
    return _labelled(root, by_class, classes, remarks)


def _labelled(
    root: Path, by_class: dict[str, list[bytes]], classes: tuple[str, ...] | None, remarks: Sequence[str] = ()
) -> ImageFiles:
    labels = np.repeat(np.arange(len(by_class)), [len(images) for images in by_class.values()])
    files = np.array([name for images in by_class.values() for name in images])
    found = ImageFiles(root, tuple(by_class), files, labels, f"{root}{LAYOUT}", tuple(remarks))
    return found.numbered_by(classes) if classes else found


def _counts_by_suffix(left_out: Counter[str]) -> str:
    return ", ".join(f"{left_out[suffix]:,} {suffix or 'without suffix'}" for suffix in sorted(left_out))


def _class_folders(root: Path, without: Sequence[str]) -> dict[str, list[str]]:
    """Return the folders of each class by its name, in the order of the folder names.

    A class has several folders if its accented name is stored in two Unicode forms: macOS decomposes accents (NFD),
    other systems do not (NFC).
    """
    names = [path.name for path in subfolders(root) if path.name not in without]
    if not names:
        raise DataError(f"{root} has no class folders: {_advice(root)}")
    folders: dict[str, list[str]] = {}
    for name in names:
        folders.setdefault(unicodedata.normalize("NFC", name), []).append(name)
    return folders


def _advice(root: Path) -> str:
    """Return what to do with a folder that has no class folders."""
    images = _names_of_images(root)
    archives = sorted(filter(ARCHIVE.fullmatch, os.listdir(root)))
    if images and images[0].startswith(UNSORTED.encode()):
        return f"ImageNet's validation images have to be sorted into them; {SORTING}, run in {root}, does it"
    if archives and all(map(ONE_CLASS.fullmatch, archives)):
        return f"unpack each of its {len(archives):,} archives (*.tar) into a folder of the archive's name"
    if archives:
        return (
            f"the images in its {len(archives):,} archives ({archives[0]}, ...) are not read, even as WebDataset: "
            f"they have to be unpacked, and sorted into {root}/CLASS/ or listed in a metadata.csv (file_name,label)"
        )
    remark = f", and {len(images):,} lie in {root} itself" if images else ""
    return f"images are expected in {root}/CLASS/{remark}; or a metadata.csv (file_name,label) may label them"


def _check_one_class(folder: Path) -> None:
    """Raise DataError if a folder is an unpacked shard of webdataset, whose *.cls files name several classes."""
    if len({path.read_bytes().strip() for path in islice(folder.rglob("[!.]*.cls"), INSPECTED)}) > 1:
        raise DataError(f"{folder} is not a class: its *.cls files differ. Sort the images into CLASS/ folders by them")


def _names_of_images(root: Path) -> list[bytes]:
    """Return the names of the images that lie directly in `root`, in alphabetical order."""
    names = sorted(entry.name for entry in os.scandir(root) if entry.is_file())
    return [os.fsencode(name) for name in names if name.lower().endswith(SUFFIXES) and not is_ignored(name)]


def _kaggle_validation(root: Path) -> dict[str, list[bytes]]:
    """Return ImageNet's validation images by class, if they lie in `root` itself and Kaggle's table is above it."""
    places = (folder / SOLUTION for folder in root.absolute().parents[:4])
    table = next(filter(Path.is_file, places), None)
    if table is None or any(entry.is_dir() for entry in os.scandir(root)):
        return {}
    return _annotated(_names_of_images(root), table)


def _images_below(root: Path, folders: list[str]) -> tuple[list[bytes], Counter[str]]:
    """Return the paths of the images relative to `root`, and the number of other files by suffix."""
    images = []
    others: Counter[str] = Counter()
    for folder in folders:
        for place, name in walk(root, raise_unreadable, folder=f"{folder}/"):
            if is_ignored(name):
                continue
            if name.lower().endswith(SUFFIXES):
                images.append(place + name)
            else:
                others[os.path.splitext(name)[1].lower()] += 1
    return [os.fsencode(name) for name in sorted(images)], others


def _annotated(images: list[bytes], table: Path) -> dict[str, list[bytes]]:
    """Return the images by the class that the table gives them. It may name them without their suffix."""
    files = {os.path.basename(os.fsdecode(image)): image for image in images}
    files |= {os.path.splitext(name)[0]: image for name, image in files.items()}
    by_class: dict[str, list[bytes]] = {}
    for line in text_files.lines(table):
        name, label, *_ = [*re.split(r"[\t, ]", line), ""]
        if name in files:
            by_class.setdefault(label, []).append(files[name])
    return by_class
