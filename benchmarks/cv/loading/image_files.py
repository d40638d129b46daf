"""Hold the labelled image files of one split, whatever their layout, and recognize them by their contents."""

from __future__ import annotations

import os
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from benchmarks.common.wording import abridged
from benchmarks.cv.loading import pixels
from benchmarks.cv.loading.pixels import Ranges
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.terminal.progress import bar
from horovod_dpsgd.training.storage.data_changes import Samples
from horovod_dpsgd.training.storage.data_record import UNKNOWN, file_digest

SUFFIXES = (  # first those of torchvision, then others that Pillow decodes
    ".jpg", ".jpeg", ".png", ".ppm", ".bmp", ".pgm", ".tif", ".tiff", ".webp",
    ".jpe", ".jfif", ".gif", ".avif", ".jp2", ".pbm", ".pnm", ".pfm", ".tga",
)  # fmt: skip
INSPECTED = 16  # images of each part that are decoded before training starts
ARRAYS = ("files", "labels", "digests", "groups")


@dataclass(frozen=True)
class ImageFiles:
    """N image files and their classes.

    The paths are bytes in one array. A list of ImageNet's million names would take ten times the memory in every
    learner, and ten times as long to send to every worker.

    Attributes:
        classes: Their names.
        files: Paths [N], absolute or relative to `root`.
        labels: Int64 [N], indices into `classes`.
        source: Where the labels come from, for the user.
        remarks: What was left out, for the user.
        ranges: The black and white levels of deep images (see `pixels`).
        digests: Uint64 [N], of the files' contents. Empty if unknown.
        groups: Uint64 [N], the same for images that belong together, or 0. Empty if unknown.
        split: Its name.
        tables: The manifests of the whole data set.
        is_replaced: Whether many of the files have other contents than their run has recorded.
    """

    root: Path
    classes: tuple[str, ...]
    files: np.ndarray
    labels: np.ndarray
    source: str
    remarks: tuple[str, ...] = ()
    ranges: Ranges = pixels.USUAL
    digests: np.ndarray = field(default_factory=lambda: np.empty(0, np.uint64))
    groups: np.ndarray = field(default_factory=lambda: np.empty(0, np.uint64))
    split: str = "train"
    tables: tuple[str, ...] = ()
    is_replaced: bool = False

    def path(self, sample: int) -> Path:
        return self.root / os.fsdecode(self.files[sample])

    def read(self, sample: int) -> Image.Image:
        """Return the image in RGB. Raises DataError, with its path, if it cannot be decoded completely."""
        return pixels.read_image(self.path(sample), self.ranges)

    def checksums(self) -> list[int | None]:
        """Return for each class the CRC of its first file, or None if that is missing."""
        first = dict(zip(*np.unique(self.labels, return_index=True), strict=True))
        paths = (self.path(int(first[label])) if label in first else None for label in range(len(self.classes)))
        return [zlib.crc32(path.read_bytes()) if path and path.is_file() else None for path in paths]

    def state(self) -> list[tuple[str, int, int]]:
        """Return path, size and modification time (ns) of every file, a fingerprint of the images.

        A missing file, such as a broken link, has size and time -1.
        """
        root = str(self.root)  # Path objects take four times as long
        return [_state(os.path.join(root, os.fsdecode(name))) for name in self.files]

    def select(self, samples: np.ndarray) -> ImageFiles:
        arrays = {key: getattr(self, key) for key in ARRAYS}
        return replace(self, **{key: array[samples] for key, array in arrays.items() if len(array)})

    def as_samples(self, first_heldout: int) -> Samples:
        """Return the images of `joined` for a comparison. Those from the index `first_heldout` on are held out."""
        is_heldout = np.arange(len(self.files)) >= first_heldout
        return Samples(self.classes, self.files, self.labels, self.digests, is_heldout)

    def stems(self) -> np.ndarray:
        """Return the names of the files without folder and suffix, which differ between layouts."""
        return np.fromiter((path.rpartition(b"/")[2].rsplit(b".", 1)[0] for path in self.files), self.files.dtype)

    def relative_to(self, root: Path) -> ImageFiles:
        """Return the same images with another root, which holds the present one."""
        if root == self.root:
            return self
        return replace(self, root=root, files=np.char.add(os.fsencode(f"{self.root.relative_to(root)}/"), self.files))

    def with_digests(self, at_most: int | None = None) -> ImageFiles:
        """Read all files, or this many, and return the images with their digests."""
        digests = np.full(len(self.files), UNKNOWN, np.uint64)
        root = os.fsencode(self.root)
        samples = spread(len(digests), at_most or len(digests))
        with bar(f"looking for copies in {self.root}", len(samples), "image", leave=False) as progress:
            for sample in samples:
                digests[sample] = file_digest(os.path.join(root, self.files[sample]))
                progress.update()
        return replace(self, digests=digests)

    def numbered_by(self, classes: Sequence[str]) -> ImageFiles:
        """Return the images with labels that index `classes`, sorted by label. Raises DataError for another class."""
        numbers = {name: number for number, name in enumerate(classes)}
        unknown = [self.classes[label] for label in np.unique(self.labels) if self.classes[label] not in numbers]
        if unknown:
            known = abridged(classes)
            raise DataError(f"{self.source} has images of {abridged(unknown)}, but the training set only of {known}")
        labels = np.array([numbers.get(name, -1) for name in self.classes], np.int64)[self.labels]
        return replace(self, classes=tuple(classes), labels=labels).select(np.argsort(labels, kind="stable"))

    def __getstate__(self) -> dict[str, Any]:
        """Send workers the path of an array that is mapped from the cache, so that they share it too."""
        paths = {key: getattr(getattr(self, key), "filename", None) for key in ARRAYS}
        return vars(self) | {key: path for key, path in paths.items() if path}

    def __setstate__(self, state: dict[str, Any]) -> None:
        mapped = {key: np.load(state[key], mmap_mode="r") for key in ARRAYS if isinstance(state[key], Path)}
        vars(self).update(state | mapped)


def joined(train: ImageFiles, heldout: ImageFiles) -> ImageFiles:
    """Return the images of both parts, which have one root. All that is not an array is that of the training part."""
    if len(train.groups) and not len(heldout.groups):
        heldout = replace(heldout, groups=np.zeros(len(heldout.files), np.uint64))
    if len(heldout.groups) and not len(train.groups):
        train = replace(train, groups=np.zeros(len(train.files), np.uint64))
    arrays: dict[str, Any] = {key: np.concatenate([getattr(train, key), getattr(heldout, key)]) for key in ARRAYS}
    return replace(train, **arrays)


def spread(size: int, count: int) -> np.ndarray:
    """Return at most `count` indices, evenly spread from 0 to `size` - 1."""
    return np.arange(size) if size <= count else np.linspace(0, size - 1, count).astype(int)


def with_ranges(parts: Sequence[ImageFiles]) -> list[ImageFiles]:
    """Return the parts with the ranges of their deep images. Raises DataError if most files cannot be decoded."""
    ranges = pixels.ranges_of(image for part in parts for image in _deep_images(part))
    return [replace(part, ranges=ranges) for part in parts]


def _deep_images(images: ImageFiles) -> Iterator[np.ndarray]:
    """Decode a few images, evenly spread over the part, and yield the pixels of the deep ones.

    Raises DataError if most of them cannot be decoded. Training skips single damaged files, but so many mean a failed
    download, or Git LFS pointers in place of images.
    """
    chosen = spread(len(images.files), INSPECTED)
    problems = []
    for sample in chosen:
        try:
            deep = pixels.deep_pixels(images.path(sample))
        except DataError as problem:
            problems.append(problem)
            continue
        if deep is not None:
            yield deep
    if 2 * len(problems) > len(chosen):
        tried = f"{len(problems)} of {len(chosen)} images that were tried"
        raise DataError(f"{tried} are damaged or in a format that Pillow does not read: {problems[0]}")


def _state(path: str) -> tuple[str, int, int]:
    try:
        stat = os.stat(path)
    except OSError:  # `read` reports the reason
        return path, -1, -1
    return path, stat.st_size, stat.st_mtime_ns
