"""Cut a recording at its pauses. Training saw single utterances, normalized without their silent ends."""

from collections.abc import Iterator

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

SHORTEST = 51  # frames of a pause
SMOOTHED = 5  # frames over which the level is averaged
STEADY = 6.0  # dB by which the level varies at most in a pause. Syllables vary more, even those of a quiet speaker
QUIET = 15.0  # dB by which a pause is below the loudest frames at least, unlike a long vowel


def digital_silence(mels: np.ndarray) -> np.ndarray:
    """Return which frames [T, bins] have only zeros, or overlap such a frame. Their logarithms are outliers."""
    return np.any(_windows(np.ptp(mels, axis=1) == 0, 5), axis=1)


def by_level(mels: np.ndarray) -> np.ndarray:
    """Return which frames [T, bins] lie in a long stretch of a low and steady level."""
    levels = _windows(10 / np.log(10) * mels.mean(1), SMOOTHED).mean(1)
    around = _windows(levels, SHORTEST)
    centers = (np.ptp(around, axis=1) < STEADY) & (levels < levels.max() - QUIET)
    return np.any(_windows(centers, SHORTEST), axis=1)


def between(silence: np.ndarray, margin: int) -> Iterator[slice]:
    """Yield the stretches between pauses, with up to `margin` frames of these at each end.

    Args:
        silence: Whether each frame is silence, bool [T].
    """
    speech = np.flatnonzero(~silence)
    for stretch in np.split(speech, 1 + np.flatnonzero(np.diff(speech) > max(SHORTEST, 2 * margin))):
        if len(stretch):
            yield slice(max(stretch[0] - margin, 0), stretch[-1] + 1 + margin)


def at_most(mels: np.ndarray, frames: int) -> Iterator[np.ndarray]:
    """Yield pieces of at most so many frames, cut where it is quiet."""
    while len(mels) > frames:
        piece, mels = np.split(mels, [frames // 2 + mels[frames // 2 : frames].mean(1).argmin()])
        yield piece
    yield mels


def _windows(values: np.ndarray, size: int) -> np.ndarray:
    """Return the `size` values around each one, [T, size]. The size is odd."""
    return sliding_window_view(np.pad(values, size // 2, "edge"), size)
