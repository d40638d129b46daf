"""Decode small data sets once, and keep one copy in memory for all learners of a node.

The decoded images are a file in the cache folder, which every learner maps into memory. The learners share its pages in
the operating system's page cache, where they may stay from one run to the next.
"""

import logging
import uuid
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from benchmarks.common.cache import cache_folder, key_of, load_or_create
from benchmarks.cv.loading.augment import CropAndFlip
from benchmarks.cv.loading.images import BatchRequest, Images
from horovod_dpsgd.system.files import atomic_file

log = logging.getLogger(__name__)

FORMAT = 3  # of the cached files: increase it when `read` returns something else for the same files


class Decoded(NamedTuple):
    """N decoded images.

    Attributes:
        pixels: Uint8 [N, C, H, W].
        labels: Int64 [N].
        left_out: An error line for each image that cannot be decoded.
    """

    pixels: np.ndarray
    labels: np.ndarray
    left_out: tuple[str, ...] = ()


class Source(NamedTuple):
    """Files that can be decoded."""

    state: object  # a fingerprint of the files: it changes when they do. Its repr is hashed
    read: Callable[[], Decoded]  # decodes all files. Raises DataError, with its name, for a missing or damaged one


class InMemoryImages(Images):
    """Decoded images, usually mapped from the cache."""

    augmentation: CropAndFlip

    def __init__(self, decoded: Decoded, augmentation: CropAndFlip) -> None:
        self.pixels = decoded.pixels
        self.labels = decoded.labels
        self.augmentation = augmentation

    def batches(self, requests: Iterable[BatchRequest]) -> Iterator[tuple[Tensor, Tensor]]:
        for samples, seed, _ in requests:
            pixels = self._take(samples)
            if seed is not None:
                pixels = self.augmentation(pixels, seed)
            yield pixels, torch.from_numpy(self.labels[samples])

    def _take(self, samples: np.ndarray) -> Tensor:
        return torch.from_numpy(self.pixels[samples])


class RandomImages(InMemoryImages):
    """Random images in the shape of a data set, to measure speed: `samples` of them, of which `DISTINCT` differ.

    Each distinct image has a fixed random class, so that the classes can be learned. The images are kept and augmented
    on `device`, so that the host does not limit the speed.
    """

    DISTINCT = 500

    def __init__(
        self, samples: int, classes: int, shape: tuple[int, int, int], augmentation: CropAndFlip, device: str
    ) -> None:
        self.device = device
        rng = np.random.default_rng(0)  # the same images for the training and the held-out part
        pixels = rng.integers(0, 256, (min(samples, self.DISTINCT), *shape), np.uint8)
        labels = rng.integers(0, classes, self.DISTINCT)
        super().__init__(Decoded(pixels, labels[np.arange(samples) % len(pixels)]), augmentation)

    @cached_property  # a rank may choose its GPU after the task is made
    def _on_device(self) -> Tensor:
        return torch.from_numpy(self.pixels).to(self.device)

    def _take(self, samples: np.ndarray) -> Tensor:
        distinct = torch.from_numpy(samples % len(self.pixels))
        return self._on_device.index_select(0, distinct.to(self.device, non_blocking=True))


def load(source: Source, name: str) -> Decoded:
    """Return the decoded images, mapped read-only from the cache. On a cache miss they are decoded first.

    If several processes call this at once, one of them decodes and the others wait. Raises DataError if the files are
    damaged or the cache cannot be written.
    """
    cache = cache_folder("images")
    folder = cache / f"{name}-{key_of((FORMAT, source.state))}"

    def decode() -> None:
        log.info("decoding the images of %s, once for all runs, into %s", name, cache)
        pixels, labels, left_out = source.read()
        for field, array in zip(Decoded._fields, (pixels, labels, np.array(left_out, str)), strict=True):
            # A suffix of its own, because file locks may not work between hosts
            with atomic_file(folder / f"{field}.npy", suffix=uuid.uuid4().hex) as file:
                np.save(file, array)

    return load_or_create(folder, lambda: _map(folder), decode, "decoded images to the cache")


def _map(folder: Path) -> Decoded | None:
    """Map the cached images. Return None if they are missing or damaged."""
    try:
        pixels = np.load(folder / "pixels.npy", mmap_mode="r")
        labels = np.load(folder / "labels.npy")
        left_out = tuple(np.load(folder / "left_out.npy").tolist())
    except OSError, ValueError, EOFError:
        return None
    return Decoded(pixels, labels, left_out) if len(pixels) == len(labels) else None
