"""Cut a recording of any length into pieces that Whisper can take, without those in which nobody speaks.

Whisper invents text for silence, so silence must not reach it.
"""

from collections.abc import Iterable, Iterator

import numpy as np
from torch import Tensor

from benchmarks.asr import pauses
from benchmarks.asr.loading import features

FRAMES_PER_SECOND = 100  # of `features.log_mel`, and of Whisper's features
MARGIN = 50  # frames that a piece keeps before and after its speech
# Whisper's features are (log10(energy) + 4) / 4. The energy is clamped at 1e-10, and at 80 dB below the window's peak
FEATURE_UNIT = 4 * np.log(10)  # in the natural logarithms that `pauses` takes
FEATURE_FLOOR = -1.5
FEATURE_RANGE = 2.0


def spoken_pieces(blocks: Iterable[np.ndarray], rate: int, longest: int) -> Iterator[np.ndarray]:
    """Yield the pieces of a recording. One that needs no cut stays as it is, or is left out if it is silent.

    Args:
        blocks: Its consecutive samples, in blocks of any size.
        rate: The samples per second.
        longest: The most samples in a piece.
    """
    hop = rate // FRAMES_PER_SECOND
    rest = np.empty(0, np.float32)
    is_cut = False
    for block in blocks:
        rest = np.concatenate([rest, block])
        while len(rest) > longest:
            is_cut = True
            earliest = longest // 2
            end = earliest + hop * pauses.quietest(features.log_mel(rest[earliest:longest], rate))
            yield from _without_silent_ends(rest[:end], rate)
            rest = rest[end:]
    if is_cut:
        yield from _without_silent_ends(rest, rate)
    elif len(_spoken_frames(rest, rate)):
        yield rest


def halves(window: Tensor) -> Tensor | None:
    """Cut a window in two, at a quiet moment near the middle of its speech.

    Args:
        window: Whisper's features [mel bins, frames].

    Returns:
        Two padded windows [2, mel bins, frames], or None if the speech may be a single word.
    """
    mels = FEATURE_UNIT * window.T.cpu().numpy()
    spoken = np.flatnonzero(pauses.above_noise(mels))
    if len(spoken) < pauses.SYLLABLE or spoken[-1] - spoken[0] < pauses.WORD:
        return None
    # Each half gets at least a quarter of the speech, so neither is silent
    earliest = spoken[len(spoken) // 4]
    latest = spoken[3 * len(spoken) // 4]
    cut = earliest + pauses.quietest(mels[earliest:latest])

    silence = max(float(window.max()) - FEATURE_RANGE, FEATURE_FLOOR)
    padded = window.new_full((2, *window.shape), silence)
    padded[0, :, :cut] = window[:, :cut]
    padded[1, :, :-cut] = window[:, cut:]
    return padded


def _without_silent_ends(sound: np.ndarray, rate: int) -> Iterator[np.ndarray]:
    """Yield the sound from its first speech to its last, if it has any."""
    spoken = _spoken_frames(sound, rate)
    if len(spoken):
        hop = rate // FRAMES_PER_SECOND
        yield sound[max(spoken[0] - MARGIN, 0) * hop : (spoken[-1] + MARGIN) * hop]


def _spoken_frames(sound: np.ndarray, rate: int) -> np.ndarray:
    """Return the numbers of the frames that may be speech. There are none unless they last as long as a syllable."""
    mels = features.log_mel(sound, rate)
    if len(mels) >= pauses.SYLLABLE:
        spoken = np.flatnonzero(pauses.above_noise(mels))
        if len(spoken) >= pauses.SYLLABLE:
            return spoken
    return np.empty(0, np.int64)
