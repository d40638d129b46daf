"""Decode images when they are needed, optionally in worker processes, for data sets that do not fit in memory.

A damaged file does not end a run. It is named in the log, and another image takes its place.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from benchmarks.common.workers import Workers
from benchmarks.cv.loading.image_files import ImageFiles
from benchmarks.cv.loading.images import BatchRequest, Images
from benchmarks.cv.loading.views import Views
from horovod_dpsgd.errors import DataError

log = logging.getLogger(__name__)

Batch = tuple[Tensor, Tensor]
ATTEMPTS = 100  # to find a substitute for a damaged image


class DecodedBatch(NamedTuple):
    """A batch, with warnings for the user, such as one for each image that could not be decoded."""

    pixels: Tensor
    labels: Tensor
    warnings: tuple[str, ...] = ()


class Decoder(Dataset):
    """Decodes batches: `decoder[request]`, in the learner or in a worker process."""

    def __init__(self, files: ImageFiles, views: Views) -> None:
        self.files = files
        self.views = views

    def __getitem__(self, request: BatchRequest) -> DecodedBatch | DataError:
        """Return the batch, or the error. Raising it in a worker would bury its message in two tracebacks."""
        if request.seed is None:
            return self._decode(request, self.views.for_evaluation)
        with torch.random.fork_rng(devices=[]):  # torchvision draws from the global generator, which the learner uses
            torch.default_generator.manual_seed(request.seed)  # torch.manual_seed would also reset those of the GPUs
            return self._decode(request, self.views.for_training)

    def _decode(self, request: BatchRequest, view: Callable[[Path], Tensor]) -> DecodedBatch | DataError:
        pixels = torch.empty(len(request.samples), 3, self.views.size, self.views.size, dtype=torch.uint8)
        samples: list[int] = []
        damaged = []
        for sample in request.samples:
            try:
                image = view(self.files.path(sample))
            except DataError as problem:
                damaged.append(f"{problem}: it is left out")
                substitute = self._substitute(sample, view)
                if substitute is None:
                    return DataError(f"{problem}, nor can {ATTEMPTS} others")
                if not request.full:
                    continue
                sample, image = substitute
            pixels[len(samples)] = image
            samples.append(sample)
        labels = torch.from_numpy(self.files.labels[np.array(samples, np.int64)])
        return DecodedBatch(pixels[: len(samples)], labels, (*damaged, *self.views.warnings))

    def _substitute(self, damaged: int, view: Callable[[Path], Tensor]) -> tuple[int, Tensor] | None:
        """Return the number of a random substitute for a damaged image, the same every time, and the substitute.

        None if all attempts fail: then the disk is at fault, not a single file.
        """
        for candidate in np.random.default_rng(damaged).integers(len(self.files.labels), size=ATTEMPTS).tolist():
            with suppress(DataError):  # it is reported when it is requested itself
                return candidate, view(self.files.path(candidate))
        return None


class OnDiskImages(Images):
    """The `views` of image files, which `Workers` decode ahead of time. The other arguments are theirs."""

    def __init__(self, files: ImageFiles, views: Views, workers: int, ahead: int = 2, pin: bool = False) -> None:
        self.labels = files.labels
        self.augmentation = views
        self.decoder = Decoder(files, views)
        self.workers = Workers(workers, ahead, pin)
        self._logged: set[str] = set()

    def batches(self, requests: Iterable[BatchRequest]) -> Iterator[Batch]:
        """Yield batches, as `Images.batches` does. Raises DataError if images cannot be decoded any more, and
        RuntimeError if a worker has died."""
        for prepared in self.workers.map(self.decoder, requests):
            yield self._checked(prepared)

    def _checked(self, prepared: DecodedBatch | DataError) -> Batch:
        if isinstance(prepared, DataError):
            raise DataError(*prepared.args)  # a new one: `prepared` would refer to itself through its traceback
        for line in prepared.warnings:
            if line not in self._logged:
                log.warning(line)
                self._logged.add(line)
        return prepared.pixels, prepared.labels
