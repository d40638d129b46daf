"""Define how batches are requested from a set of labelled images, in memory or on disk."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import numpy as np
from torch import Tensor


class BatchRequest(NamedTuple):
    """The request for one batch.

    Attributes:
        samples: The numbers of its images.
        seed: That of the augmentation, or None for an evaluation, which has none.
        full: Replace each image that cannot be decoded by another one. Otherwise the batch is smaller.
    """

    samples: np.ndarray  # int64 [B]
    seed: int | None
    full: bool = True


class Images(ABC):
    """N labelled images.

    Attributes:
        labels: Int64 [N], the classes 0 to K-1.
        augmentation: Its `str` describes it to the user.
    """

    labels: np.ndarray
    augmentation: object

    @abstractmethod
    def batches(self, requests: Iterable[BatchRequest]) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield pixels uint8 [B, C, H, W] and labels int64 [B] for each request, in order.

        A batch depends on its request alone, not on the process that prepares it or on the time. So a resumed run sees
        the same images as an uninterrupted one. Requests may be consumed ahead of the batches that are yielded.
        """

    def __len__(self) -> int:
        return len(self.labels)


def first_of_each_class(labels: np.ndarray, samples: int) -> np.ndarray:
    """Return the numbers of `samples` samples, equally many from the start of each class, in ascending order.

    If the division leaves a remainder, the first classes have one sample more. If a class has too few, the others make
    up for it, as far as they can.
    """
    by_class = np.argsort(labels, kind="stable")
    place_in_class = np.arange(len(labels)) - np.searchsorted(labels[by_class], labels[by_class])
    return np.sort(by_class[np.argsort(place_in_class, kind="stable")[:samples]])
