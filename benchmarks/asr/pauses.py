"""Find the pauses of a recording by its log-mel energies, and cut it there into pieces that a model can take."""

from collections.abc import Iterator

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

SHORTEST = 51  # frames of a pause
SMOOTHED = 5  # frames over which the level is averaged
STEADY = 6.0  # dB by which the level varies at most in a pause. Syllables vary more, even those of a quiet speaker
QUIET = 15.0  # dB by which a pause is below the loudest frames at least, unlike a long vowel
BANDS = 8  # in which the noise is measured separately, so that speech need not be louder than a hum or a hiss
SYLLABLE = 11  # frames over which the level of a band is averaged
WORD = 100  # frames that a word takes at most
NOISE_PERCENTILE = 10  # of a band's levels
ABOVE_NOISE = 7.0  # dB, which a band of steady noise does not reach for as long as a syllable
DECIBELS = 10 / np.log(10)  # in a unit of log-mel energy


def digital_silence(mels: np.ndarray) -> np.ndarray:
    """Return which frames [T, bins] have only zeros, or overlap such a frame. Their logarithms are outliers."""
    return np.any(_windows(np.ptp(mels, axis=1) == 0, 5), axis=1)


def by_level(mels: np.ndarray) -> np.ndarray:
    """Return which frames [T, bins] lie in a long stretch of a low and steady level."""
    levels = _windows(DECIBELS * mels.mean(1), SMOOTHED).mean(1)
    around = _windows(levels, SHORTEST)
    centers = (np.ptp(around, axis=1) < STEADY) & (levels < levels.max() - QUIET)
    return np.any(_windows(centers, SHORTEST), axis=1)


def above_noise(mels: np.ndarray) -> np.ndarray:
    """Return which frames [T, bins] stand out from the steady noise. None do in silence, however loud its noise is."""
    is_audible = ~digital_silence(mels)
    if is_audible.sum() < min(WORD, len(mels)):  # a single word amid zeros has no noise to be compared with
        return is_audible
    stands_out = np.zeros(len(mels), bool)
    bands = DECIBELS * mels[is_audible].reshape(is_audible.sum(), BANDS, -1).mean(2)
    for band in bands.T:
        levels = _windows(band, SYLLABLE).mean(1)
        stands_out[is_audible] |= levels > np.percentile(levels, NOISE_PERCENTILE) + ABOVE_NOISE
    return stands_out


def quietest(mels: np.ndarray) -> int:
    """Return the frame in the middle of the quietest stretch, which is as long as a pause if there is one."""
    levels = mels.mean(1)
    # The long average prefers a pause to the stop of a consonant, and the short one finds a gap if there is no pause
    return int(np.argmin(_windows(levels, SHORTEST).mean(1) + _windows(levels, SYLLABLE).mean(1)))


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
