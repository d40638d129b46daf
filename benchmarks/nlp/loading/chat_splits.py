"""Tell conversations apart, choose those to hold out, and recognize those that earlier runs were trained on.

A conversation is known by its tokens. Before `KNOWN_BY_TOKENS` its mask counted too, so a run's record of its samples
can be compared only with conversations that are masked and cut as that run's were.
"""

import math
import zlib
from collections.abc import Iterable

import numpy as np

from benchmarks.nlp.loading.token_files import Tokens
from benchmarks.nlp.loading.tokenizing import ANSWER, FIRST, TOKEN
from horovod_dpsgd.training.storage.data_record import digest

KNOWN_BY_TOKENS = 3  # the first `chat_version` whose split and record do not depend on the masks


def conversations(tokens: Tokens) -> list[np.ndarray]:
    """Return views of the mapped file."""
    starts = np.flatnonzero(tokens.numbers >= FIRST)
    return np.split(np.asarray(tokens.numbers), starts)[1:]  # nothing precedes the first start


def has_answer(sample: np.ndarray) -> bool:
    return bool((sample & ANSWER).any())


def digests(samples: Iterable[np.ndarray], chat_version: int = KNOWN_BY_TOKENS) -> np.ndarray:
    """Return what a run of this version records of each sample."""
    return np.fromiter((digest(_identity(sample, chat_version)) for sample in samples), np.uint64)


def held_out(samples: Iterable[np.ndarray], chat_version: int, share: float, joins_copies: bool = True) -> np.ndarray:
    """Return the indices of the samples to hold out: those with the lowest checksums, and their copies.

    Unlike the end of a sorted file, they are a fair sample.
    """
    checksums = np.array([zlib.crc32(_identity(sample, chat_version)) for sample in samples])
    count = math.ceil(share * len(checksums))
    chosen = checksums.argsort(kind="stable")[:count]
    with_copies = np.flatnonzero(np.isin(checksums, checksums[chosen]))
    if joins_copies and len(chosen) < len(with_copies) < len(checksums):
        return with_copies
    return chosen


def _identity(sample: np.ndarray, chat_version: int) -> bytes:
    return (sample & TOKEN if chat_version >= KNOWN_BY_TOKENS else sample).tobytes()
