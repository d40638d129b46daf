"""Images on disk with one folder for each class: the layout of ImageNet and of torchvision's ImageFolder."""

import os
import re
import unicodedata
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain, islice
from pathlib import Path
from typing import NoReturn

import numpy as np
from PIL import Image

from benchmarks.cv import pixels
from benchmarks.cv.pixels import Ranges
from benchmarks.litter import is_litter
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system import text_files

SUFFIXES = (  # first those of torchvision, then others that Pillow decodes
    ".jpg", ".jpeg", ".png", ".ppm", ".bmp", ".pgm", ".tif", ".tiff", ".webp",
    ".jpe", ".jfif", ".gif", ".avif", ".jp2", ".pbm", ".pnm", ".pfm", ".tga",
)  # fmt: skip
HELDOUT = ("val", "test")
SPELLINGS = {"val": ("val", "valid", "validation")}  # of a part's folder
ANNOTATIONS = "val_annotations.txt"  # Tiny ImageNet's: a file of val/images/ and its class in each line
SOLUTION = "LOC_val_solution.csv"  # the same for ImageNet's val/; Kaggle puts it up to four folders above
UNSORTED = "ILSVRC2012_val_"  # how the names of ImageNet's validation images begin
SORTING = "https://raw.githubusercontent.com/soumith/imagenetloader.torch/master/valprep.sh"
ARCHIVE = re.compile(r"[^.].*\.(tar|tar\.\w+|tgz|zip)")
ONE_CLASS = re.compile(r"n\d{8}\.tar")  # ImageNet's archives
INSPECTED = 16  # images of each part that are decoded before training starts


@dataclass(frozen=True)
class ClassFolders:
    """The images root/CLASS/**/*.jpg of one part of a data set.

    classes: class names in alphabetical order; labels: int64 [N], indices into `classes`; files: paths relative to
    `root`, [N]; left_out: how many files have no image suffix, by suffix; unsorted: how many images are in no class
    folder; ranges: the black and white levels of deep images (see `pixels`).

    The paths are bytes in one array. A list of ImageNet's million names would take ten times the memory in every
    learner, and ten times as long to send to every worker.
    """

    root: Path
    classes: tuple[str, ...]
    files: np.ndarray
    labels: np.ndarray
    left_out: Counter[str]
    unsorted: int = 0
    ranges: Ranges = pixels.USUAL

    def path(self, sample: int) -> Path:
        return self.root / os.fsdecode(self.files[sample])

    def read(self, sample: int) -> Image.Image:
        """Return the image in RGB. Raises DataError, with its path, if it cannot be decoded completely."""
        return pixels.read_image(self.path(sample), self.ranges)

    def checksums(self) -> list[int | None]:
        """Return for each class the CRC of its first file, or None if that is missing."""
        paths = (self.path(int(sample)) for sample in np.unique(self.labels, return_index=True)[1])
        return [zlib.crc32(path.read_bytes()) if path.is_file() else None for path in paths]

    def state(self) -> list[tuple[str, int, int]]:
        """Return path, size and modification time (ns) of every file, a fingerprint of the images.

        A missing file, such as a broken link, has size and time -1.
        """
        root = str(self.root)  # Path objects take four times as long
        return [_state(f"{root}/{os.fsdecode(name)}") for name in self.files]


def find(root: Path, classes: tuple[str, ...] | None = None) -> ClassFolders:
    """Return the images below `root`. Raises DataError if there are none.

    classes: the classes of the training part; some of them may have no images here. By default every folder is a
    class, and DataError is raised for a folder without images.
    """
    if classes and (solved := _kaggle_validation(root)):
        return _labelled(root, solved, classes, Counter(), unsorted=0)
    by_class: dict[str, list[bytes]] = {}
    left_out: Counter[str] = Counter()
    for name, folders in _class_folders(root).items():
        by_class[name], others = _images_below(root, folders)
        if not by_class[name] and classes is None:
            held = f", only {_counts_by_suffix(others)}" if others else ""
            raise DataError(f"class folder {root / folders[0]} has no images ({', '.join(SUFFIXES)}){held}")
        if others[".cls"]:
            _check_one_class(root / folders[0])
        left_out += others
    if list(by_class) == ["images"] and classes and (root / ANNOTATIONS).is_file():
        by_class = _annotated(by_class["images"], root / ANNOTATIONS)
    if not any(by_class.values()):
        raise DataError(f"the class folders in {root} have no images ({', '.join(SUFFIXES)})")
    return _labelled(root, by_class, classes, left_out, len(_names_of_images(root)))


def _labelled(
    root: Path, groups: dict[str, list[bytes]], classes: tuple[str, ...] | None, left_out: Counter[str], unsorted: int
) -> ClassFolders:
    """Build `ClassFolders` from the files of each class. Raises DataError for a class that is not in `classes`."""
    names = classes or tuple(groups)
    if unknown := [name for name, images in groups.items() if images and name not in names]:
        raise DataError(f"{root} has images of {_abridged(unknown)}, but the training set only of {_abridged(names)}")
    by_class = [groups.get(name, []) for name in names]
    labels = np.repeat(np.arange(len(names)), [len(images) for images in by_class])
    files = np.array([name for images in by_class for name in images])
    return ClassFolders(root, names, files, labels, left_out, unsorted)


def find_parts(data_dir: Path, heldout: tuple[str, ...] = HELDOUT) -> tuple[ClassFolders, ClassFolders]:
    """Return the training part and the held-out part: the first existing folder of `heldout`, which may lack classes.

    A folder may have any of its `SPELLINGS`.

    Raises DataError if a part is missing, if the held-out part has classes that the training part lacks, or if most
    files cannot be decoded.
    """
    spellings = [spelling for name in heldout for spelling in SPELLINGS.get(name, (name,))]
    existing = [name for name in spellings if (data_dir / name).is_dir()]
    if not (data_dir / "train").is_dir() or not existing:
        expected = " or ".join(f"{name}/CLASS/" for name in heldout)
        raise DataError(f"--data-dir {data_dir} needs two folders with images: train/CLASS/ and {expected}")
    train = find(data_dir / "train")
    heldout_part = find(data_dir / existing[0], train.classes)
    deep_images = chain(_deep_images(train), _deep_images(heldout_part))  # one at a time: they may be large
    ranges = pixels.ranges_of(deep_images)
    return replace(train, ranges=ranges), replace(heldout_part, ranges=ranges)


def remarks(train: ClassFolders, heldout: ClassFolders) -> Iterator[str]:
    """Yield a line for the user about each kind of file that was left out, and about missing held-out classes."""
    for part in (train, heldout):
        if count := part.unsorted:
            yield f"{part.root}: left out {count:,} images in no class folder: they belong in {part.root}/CLASS/"
        if part.left_out:
            yield f"{part.root}: left out files without an image suffix: {_counts_by_suffix(part.left_out)}"
    if missing := sorted(set(range(len(train.classes))) - set(np.unique(heldout.labels).tolist())):
        lacking = _abridged([train.classes[label] for label in missing])
        yield f"{heldout.root} has no images of {lacking}: the model is evaluated on the other classes"


def _counts_by_suffix(left_out: Counter[str]) -> str:
    return ", ".join(f"{left_out[suffix]:,} {suffix or 'without suffix'}" for suffix in sorted(left_out))


def _class_folders(root: Path) -> dict[str, list[str]]:
    """Return the folders of each class by its name, in the order of the folder names.

    A class has several folders if its accented name is stored in two Unicode forms: macOS decomposes accents (NFD),
    other systems do not (NFC).
    """
    try:
        names = sorted(entry.name for entry in os.scandir(root) if entry.is_dir() and not _is_left_out(entry.path))
    except OSError as error:
        _raise_unreadable(error)
    if not names:
        raise DataError(f"{root} has no class folders: {_advice(root)}")
    folders: dict[str, list[str]] = {}
    for name in names:
        folders.setdefault(unicodedata.normalize("NFC", name), []).append(name)
    return folders


def _advice(root: Path) -> str:
    """Return what to do with a folder that has no class folders."""
    images, archives = _names_of_images(root), sorted(filter(ARCHIVE.fullmatch, os.listdir(root)))
    if images and images[0].startswith(UNSORTED.encode()):
        return f"ImageNet's validation images have to be sorted into them; {SORTING}, run in {root}, does it"
    if archives and all(map(ONE_CLASS.fullmatch, archives)):
        return f"unpack each of its {len(archives):,} archives (*.tar) into a folder of the archive's name"
    if archives:
        return (
            f"the images in its {len(archives):,} archives ({archives[0]}, ...) have to be sorted into {root}/CLASS/ "
            "by their labels; a shard, as webdataset writes it, holds images of many classes"
        )
    remark = f", and {len(images):,} lie in {root} itself" if images else ""
    return f"images are expected in {root}/CLASS/{remark}"


def _check_one_class(folder: Path) -> None:
    """Raise DataError if a folder is an unpacked shard of webdataset, whose *.cls files name several classes."""
    if len({path.read_bytes().strip() for path in islice(folder.rglob("[!.]*.cls"), INSPECTED)}) > 1:
        raise DataError(f"{folder} is not a class: its *.cls files differ. Sort the images into CLASS/ folders by them")


def _names_of_images(root: Path) -> list[bytes]:
    """Return the names of the images that lie directly in `root`, in alphabetical order."""
    names = sorted(entry.name for entry in os.scandir(root) if entry.is_file())
    return [os.fsencode(name) for name in names if name.lower().endswith(SUFFIXES) and not is_litter(name)]


def _kaggle_validation(root: Path) -> dict[str, list[bytes]]:
    """Return ImageNet's validation images by class, if they lie in `root` itself and Kaggle's table is above it."""
    table = next((path for folder in [*root.absolute().parents][:4] if (path := folder / SOLUTION).is_file()), None)
    if table is None or any(entry.is_dir() for entry in os.scandir(root)):
        return {}
    return _annotated(_names_of_images(root), table)


def _images_below(root: Path, folders: list[str]) -> tuple[list[bytes], Counter[str]]:
    """Return the paths of the images relative to `root`, and the number of other files by suffix."""
    images = []
    others: Counter[str] = Counter()
    for folder in folders:
        for below, inner, names in os.walk(root / folder, onerror=_raise_unreadable, followlinks=True):
            inner[:] = [name for name in inner if not _is_left_out(f"{below}/{name}")]
            place = os.path.relpath(below, root)
            for name in names:
                if is_litter(name):
                    continue
                if name.lower().endswith(SUFFIXES):
                    images.append(f"{place}/{name}")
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


def _is_left_out(folder: str) -> bool:
    """Return whether a folder is litter, or a link back to a folder that it is in.

    Running `ln -s DIR LINK` twice creates such a link in DIR. Its images would be found 40 times.
    """
    if is_litter(os.path.basename(folder)):
        return True
    return os.path.islink(folder) and any(map(Path(folder).samefile, Path(folder).absolute().parents))


def _raise_unreadable(error: OSError) -> NoReturn:
    raise DataError(f"{error.filename} cannot be read ({error.strerror})") from error


def _deep_images(folders: ClassFolders) -> Iterator[np.ndarray]:
    """Decode a few images, evenly spread over the part, and yield the pixels of the deep ones.

    Raises DataError if most of them cannot be decoded. Training skips single damaged files, but so many mean a failed
    download, or Git LFS pointers in place of images.
    """
    chosen = np.unique(np.linspace(0, len(folders.files) - 1, INSPECTED).astype(int))
    problems = []
    for sample in chosen:
        try:
            deep = pixels.deep_pixels(folders.path(sample))
        except DataError as problem:
            problems.append(problem)
            continue
        if deep is not None:
            yield deep
    if 2 * len(problems) > len(chosen):
        tried = f"{len(problems)} of {len(chosen)} images that were tried"
        raise DataError(f"{tried} are damaged or in a format that Pillow does not read: {problems[0]}")


def _abridged(classes: Sequence[str]) -> str:
    others = f" and {len(classes) - 3:,} other classes" if len(classes) > 3 else ""
    return f"{', '.join(classes[:3])}{others}"


def _state(path: str) -> tuple[str, int, int]:
    try:
        stat = os.stat(path)
    except OSError:  # `read` reports the reason
        return path, -1, -1
    return path, stat.st_size, stat.st_mtime_ns
