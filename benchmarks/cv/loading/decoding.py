"""Decode many image files without augmentation: into memory, or batch by batch for `evaluate` and `predict`."""

import math
import zlib
from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path

import numpy as np
from torch import Tensor

from benchmarks.cv.loading.image_files import ImageFiles
from benchmarks.cv.loading.in_memory import Decoded, Source
from benchmarks.cv.loading.preprocessing import CenterCrop, Preprocessing
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system import cgroups
from horovod_dpsgd.terminal.progress import bar

MAX_THREADS = 8  # that decode images. Pillow releases the GIL for most of the work


def to_decode(images: ImageFiles, size: int, cut: bool, draft_side: int | None = None) -> Source:
    """Return image files, to be decoded into memory as `size` x `size` pixels.

    Args:
        cut: Resize the shorter side to `size` and crop the center. Without it, images of any other size are an error.
        draft_side: As in `Preprocessing`.
    """
    center = CenterCrop(size, size, images.ranges, draft_side) if cut else None
    state = images.state(), zlib.crc32(images.labels.tobytes()), size, images.ranges, center
    return Source(state, partial(_read_files, images, size, center))


def _read_files(images: ImageFiles, size: int, center: CenterCrop | None) -> Decoded:
    """Decode the images. Damaged ones are left out. Raises DataError if all are damaged."""
    pixels = np.empty((len(images.files), 3, size, size), np.uint8)
    samples: list[int] = []
    left_out = []
    with bar(f"decoding {images.root}", len(pixels), "image") as progress:
        for sample in range(len(pixels)):
            progress.update()
            path = images.path(sample)
            try:
                image = center(path).numpy() if center else np.asarray(images.read(sample)).transpose(2, 0, 1)
            except DataError as problem:
                left_out.append(str(problem))
                continue
            if image.shape != pixels.shape[1:]:
                raise DataError(f"image {path} is {image.shape[2]} x {image.shape[1]}, not {size} x {size}")
            pixels[len(samples)] = image
            samples.append(sample)
    if not samples:
        raise DataError(f"none of the {len(pixels)} images below {images.root} can be decoded: {left_out[0]}")
    return Decoded(pixels[: len(samples)], images.labels[samples], tuple(left_out))


def decoded_ahead[Tag](
    batches: Iterable[list[tuple[Path, Tag]]], view: Preprocessing
) -> Iterator[list[tuple[Tensor | DataError, Tag]]]:
    """Replace each path by its pixels, or by the reason why it has none. Only a few batches exist at a time."""

    def pixels(path: Path) -> Tensor | DataError:
        try:
            return view.pixels(path)
        except DataError as problem:
            return problem

    def decode(batch: list[tuple[Path, Tag]]) -> list[tuple[Tensor | DataError, Tag]]:
        return [(pixels(path), tag) for path, tag in batch]

    threads = min(math.ceil(cgroups.cpus()), MAX_THREADS)
    ahead: deque[Future[list[tuple[Tensor | DataError, Tag]]]] = deque()
    with ThreadPoolExecutor(threads) as pool:
        for batch in batches:
            ahead.append(pool.submit(decode, batch))
            if len(ahead) > threads:
                yield ahead.popleft().result()
        yield from (future.result() for future in ahead)
