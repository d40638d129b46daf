"""Forced alignment: find the tied state of each frame of an utterance, by PocketSphinx's English acoustic model.

The states are the senones of the model in PyPI's `pocketsphinx`: about 5,100 tied context-dependent states of
three-state phone models. The paper's 32,000 states are of the same kind, and come from an aligner of IBM.
"""

from collections.abc import Iterator
from functools import cache
from itertools import product, repeat
from pathlib import Path
from typing import NamedTuple

import numpy as np
from pocketsphinx import Decoder

from benchmarks.asr.loading.lexicon import read_lexicon, words_of
from benchmarks.asr.loading.writing import UnusableUtterance

RATE = 16_000  # samples per second of the audio that the model was trained on
WORD_BEAMS = (1e-15, 1e-10, None)  # tried in turn; None: the decoder's default, 7e-29
DITHERS = (0.0, 8.0, 1.0)  # tried in turn on digital silence: standard deviations of noise, in steps of 16 bits
FRAME = RATE // 100  # samples from one frame to the next
SILENCE = "SIL"
FILLERS = ("<", "[")  # how the words for silence and noise begin


class Alignment(NamedTuple):
    """The result of aligning an utterance.

    Attributes:
        states: The senone of each frame, int32 [T].
        silence: Whether it belongs to the silence phone, bool [T].
    """

    states: np.ndarray
    silence: np.ndarray


class Aligner:
    """PocketSphinx with its own dictionary, extended by the words in the file `lexicon`.

    Raises DataError if the file is not a valid lexicon.
    """

    def __init__(self, lexicon: Path | None = None) -> None:
        self.lexicon = read_lexicon(lexicon) if lexicon else {}

    def align(self, sound: np.ndarray, words: tuple[str, ...]) -> Alignment:
        """Align float32 audio [samples] of 16 kHz with its transcript. Raises UnusableUtterance if that fails."""
        entries = {word: words_of(word, self._knows) for word in words}
        unknown = [word for word, entry in entries.items() if entry is None]
        if unknown:
            raise UnusableUtterance("a word not in the dictionary", " ".join(unknown))
        words = tuple(entry for word in words for entry in entries[word] or ())
        if not words:
            raise UnusableUtterance("no words")
        for pcm, beam in product(_versions(sound), WORD_BEAMS):
            try:
                return _aligned(self._decoder(beam), pcm, words)
            except RuntimeError:  # from the decoder, or from `_aligned` for an incomplete alignment
                continue
        raise UnusableUtterance("the aligner found no path")

    def _knows(self, word: str) -> bool:
        return self._decoder(WORD_BEAMS[0]).lookup_word(word) is not None

    @cache  # noqa: B019 (one decoder for each beam; an aligner lives as long as its process)
    def _decoder(self, beam: float | None) -> Decoder:
        keys = {} if beam is None else {"wbeam": beam}
        decoder = Decoder(lm=None, loglevel="FATAL", **keys)
        for word, pronunciations in self.lexicon.items():
            if decoder.lookup_word(word) is None:
                for number, phones in enumerate(pronunciations, 1):
                    decoder.add_word(word if number == 1 else f"{word}({number})", phones, True)
        return decoder


def _versions(sound: np.ndarray) -> Iterator[bytes]:
    """Yield the sound as 16-bit samples; if it has digital silence, also with faint noise, the same every time.

    Decoders and noise gates leave stretches of exact zeros. The model was trained only on silence with room noise.
    """
    samples = sound * 2**15
    frames = samples[: len(samples) // FRAME * FRAME].reshape(-1, FRAME)
    noise = np.random.default_rng(0).standard_normal(len(samples))
    for dither in DITHERS if (np.ptp(frames, axis=1) <= 1).any() else [0.0]:
        yield (samples + dither * noise).round().clip(-(2**15), 2**15 - 1).astype("<i2").tobytes()


def _aligned(decoder: Decoder, pcm: bytes, words: tuple[str, ...]) -> Alignment:
    """Align the words first, then the states within them. Raises RuntimeError if not all words are found."""
    decoder.reinit_feat()  # else its noise estimate carries over, and results depend on the order of utterances
    decoder.set_align_text(" ".join(words))
    _decode(decoder, pcm)
    labels = [segment.word.partition("(")[0] for segment in decoder.seg() or ()]  # "read(2)": another pronunciation
    if tuple(word for word in labels if word and not word.startswith(FILLERS)) != words:
        raise RuntimeError("not all of the words were found")
    decoder.set_alignment()
    _decode(decoder, pcm)
    states: list[int] = []
    silence: list[bool] = []
    for word in decoder.get_alignment():
        for phone in word:
            for state in phone:
                if state.start != len(states) or state.duration < 1:
                    raise RuntimeError("the states do not follow one another")
                states.extend(repeat(int(state.name), state.duration))
                silence.extend(repeat(phone.name == SILENCE, state.duration))
    return Alignment(np.array(states, np.int32), np.array(silence, bool))


def _decode(decoder: Decoder, pcm: bytes) -> None:
    decoder.start_utt()
    try:
        decoder.process_raw(pcm, full_utt=True)
    finally:
        decoder.end_utt()
