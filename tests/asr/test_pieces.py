"""Long recordings are cut between words, and silence never reaches Whisper."""

import tracemalloc

import numpy as np
import pytest
import soundfile
from support.speech import RATE, noise, spoken, vowel

from benchmarks.asr.loading import features
from benchmarks.asr.pieces import spoken_pieces

WINDOW = 3 * RATE
HUM = np.sin(2 * np.pi * 50 * np.arange(8 * RATE, dtype=np.float32) / RATE)
SILENCES = {
    "nothing": np.zeros(0, np.float32),
    "zeros": np.zeros(8 * RATE, np.float32),
    "faint hiss": 0.001 * noise(8),
    "loud hiss": 3 * noise(8),
    "hum": 0.2 * HUM + 0.01 * noise(8),
    "rumble": np.convolve(noise(8), 0.99 ** np.arange(500, dtype=np.float32), "same") / 10,
    "hiss after zeros": np.concatenate([np.zeros(RATE, np.float32), noise(7)]),
}


def pieces_of(sound, longest=WINDOW):
    return list(spoken_pieces(np.array_split(sound, 3), RATE, longest))


@pytest.mark.parametrize("longest", [WINDOW, 30 * RATE])
@pytest.mark.parametrize("kind", SILENCES)
def test_silence_has_no_pieces(kind, longest):
    assert pieces_of(SILENCES[kind], longest) == []


@pytest.mark.parametrize(("loudness", "hiss"), [(1, 0), (0.003, 0), (1, 0.5)])
def test_a_short_recording_stays_as_it_is_even_if_it_is_faint_or_noisy(loudness, hiss):
    sound = loudness * spoken("e") + hiss * noise(1, seed=1)
    (piece,) = pieces_of(sound)
    np.testing.assert_array_equal(piece, sound)


def test_a_word_between_zeros_is_speech():
    zeros = np.zeros(RATE // 2, np.float32)
    assert len(pieces_of(np.concatenate([zeros, vowel("a", 0.3), zeros]))) == 1


def test_a_long_recording_is_cut_between_its_words_and_loses_none():
    talk = spoken(*["e", "a", "oh"] * 4)
    sound = np.concatenate([talk, 0.01 * noise(10), talk])
    pieces = pieces_of(sound)
    assert all(len(piece) <= WINDOW for piece in pieces) and sum(map(len, pieces)) < len(sound) - 7 * RATE
    assert all(np.abs(piece[:80]).max() < 0.01 and np.abs(piece[-80:]).max() < 0.01 for piece in pieces)
    assert sum((np.abs(piece) > 0.01).sum() for piece in pieces) == (np.abs(sound) > 0.01).sum()


def test_blocks_are_the_sound_and_need_no_more_memory_for_a_longer_one(tmp_path, monkeypatch):
    monkeypatch.setattr(features, "BLOCK_SECONDS", 2)
    soundfile.write(tmp_path / "long.wav", 2**15 * noise(100, rate=8000), 8000, "FLOAT")
    whole = features.read_audio(tmp_path / "long.wav", RATE)
    np.testing.assert_array_equal(np.concatenate(list(features.read_blocks(tmp_path / "long.wav", RATE))), whole)
    tracemalloc.start()
    try:
        list(spoken_pieces(features.read_blocks(tmp_path / "long.wav", RATE), RATE, WINDOW))
        assert tracemalloc.get_traced_memory()[1] < whole.nbytes / 3
    finally:
        tracemalloc.stop()
