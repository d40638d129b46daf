"""Tell conversations apart by their tokens, whatever their masks are, and choose those to hold out."""

import math
import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator

import numpy as np

from benchmarks.nlp.loading.token_files import Tokens
from benchmarks.nlp.loading.tokenizing import ANSWER, FIRST, TOKEN
from horovod_dpsgd.training.storage.data_record import DataRecord, digest


def conversations(tokens: Tokens) -> list[np.ndarray]:
    """Return views of the mapped file."""
    starts = np.flatnonzero(tokens.numbers >= FIRST)
    return np.split(np.asarray(tokens.numbers), starts)[1:]  # nothing precedes the first start


def has_answer(sample: np.ndarray) -> bool:
    return bool((sample & ANSWER).any())


def digests(samples: Iterable[np.ndarray]) -> np.ndarray:
    """Return what a run records of each sample."""
    return np.fromiter((digest(_identity(sample)) for sample in samples), np.uint64)


def held_out(samples: Iterable[np.ndarray], share: float) -> np.ndarray:
    """Return the indices of the samples to hold out. Unlike the end of a sorted file, they are a fair sample."""
    return lowest(np.array([zlib.crc32(_identity(sample)) for sample in samples]), share)


def lowest(checksums: np.ndarray, share: float, joins_copies: bool = True) -> np.ndarray:
    """Return the indices of the lowest checksums, and of their copies unless these are all the others."""
    count = math.ceil(share * len(checksums))
    chosen = checksums.argsort(kind="stable")[:count]
    with_copies = np.flatnonzero(np.isin(checksums, checksums[chosen]))
    if joins_copies and len(chosen) < len(with_copies) < len(checksums):
        return with_copies
    return chosen


def as_recorded(samples: np.ndarray, record: DataRecord) -> Iterator[np.ndarray | None]:
    """Yield the record's training samples and its held-out ones, in their order. None for a part that lacks some."""
    places = defaultdict(list)
    for index, key in reversed(list(enumerate(digests(samples).tolist()))):  # so that `pop` takes the first copy
        places[key].append(index)
    for part in (record.train, record.heldout):
        found = [places[key].pop() for key in part.digests.tolist() if places[key]]
        yield samples[found] if len(found) == len(part.digests) else None


def _identity(sample: np.ndarray) -> bytes:
    return (sample & TOKEN).tobytes()
