"""Compute the loss of guessing tokens by their frequencies alone: the plateau at which diverged language models end.

(In the paper's Table 5 it is 7.26, far below ln 28996 = 10.27.) All losses are in nats per token.
"""

from collections.abc import Iterable

import numpy as np

AT_ONCE = 2**22  # tokens that are counted together: np.bincount copies them to 64 bits


def count(pieces: Iterable[np.ndarray], vocabulary: int) -> np.ndarray:
    """Return how often each token occurs in these arrays."""
    return sum((np.bincount(piece.ravel(), minlength=vocabulary) for piece in pieces), np.zeros(vocabulary, np.int64))


def entropy(counts: np.ndarray) -> float:
    """Return the entropy of a text from its token counts: the lowest loss of any guess that ignores the context."""
    p = counts[counts > 0] / counts.sum()
    return float(-(p * np.log(p)).sum())


def cross_entropy(counts: np.ndarray, train_counts: np.ndarray) -> float:
    """Return the loss on a text with these token counts of guessing by the frequencies in the training text.

    One is added to each training count (Laplace smoothing), so that unseen tokens do not cost an infinite loss.
    """
    p = (train_counts + 1) / (train_counts.sum() + len(train_counts))
    return float(-(counts * np.log(p)).sum() / counts.sum())
