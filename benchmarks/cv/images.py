"""The interface of a set of labelled images, in memory or on disk, that returns batches."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import numpy as np
from torch import Tensor


class BatchRequest(NamedTuple):
    """One batch. samples: the numbers of its images; seed: of the augmentation (None: evaluation, no augmentation).

    full: replace each image that cannot be decoded by another one; otherwise the batch is smaller.
    """

    samples: np.ndarray  # int64 [B]
    seed: int | None
    full: bool = True


class Images(ABC):
    """N labelled images. labels: int64 [N], the classes 0 to K-1."""

    labels: np.ndarray

    @abstractmethod
    def batches(self, requests: Iterable[BatchRequest]) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield pixels uint8 [B, C, H, W] and labels int64 [B] for each request, in order.

        A batch depends on its request alone, not on the process that prepares it or on the time. So a resumed run sees
        the same images as an uninterrupted one. Requests may be consumed ahead of the batches that are yielded.
        """

    def __len__(self) -> int:
        return len(self.labels)


def first_of_each_class(labels: np.ndarray, classes: int, samples: int) -> np.ndarray:
    """Return the numbers of the first `samples` / `classes` samples of each class, in ascending order.

    If the division leaves a remainder, the first classes have one sample more. Raises ValueError if a class has too
    few.
    """
    wanted = np.full(classes, samples // classes)
    wanted[: samples % classes] += 1
    available = np.bincount(labels, minlength=classes)
    if (available < wanted).any():
        short = int(np.argmax(available < wanted))
        raise ValueError(f"{samples} samples need {wanted[short]} of class {short}, which has {available[short]}")
    return np.sort(np.concatenate([np.flatnonzero(labels == k)[: wanted[k]] for k in range(classes)]))
