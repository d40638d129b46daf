"""The aligner finds words where they are, in synthetic vowels."""

from __future__ import annotations

import numpy as np
import pytest
from support.speech import RATE, noise, spoken, vowel

from benchmarks.asr.loading.alignment import Aligner
from benchmarks.asr.loading.writing import UnusableUtterance
from horovod_dpsgd.errors import DataError


def test_words_are_found_where_they_are():
    """The ends of words are right to 50 ms. Each vowel has its three states in order."""
    found = Aligner().align(spoken("e", "oh"), ("e", "oh"))
    assert len(found.states) == len(found.silence) == pytest.approx(168, abs=1)  # 1 + (1.7 s - 25.6 ms) / 10 ms
    edges = np.flatnonzero(np.diff(found.silence.astype(int)))
    assert edges == pytest.approx([30, 70, 100, 140], abs=5)
    for start, end in (edges[:2], edges[2:]):
        states = found.states[start + 1 : end + 1]
        assert len(set(states)) == 1 + np.count_nonzero(np.diff(states)) == 3
    assert not set(found.states[found.silence]) & set(found.states[~found.silence])


def test_words_are_found_between_exact_zeros():
    zeros = np.zeros(round(0.3 * RATE), np.float32)
    found = Aligner().align(np.concatenate([zeros, vowel("e", 0.4), zeros, vowel("oh", 0.4), zeros]), ("e", "oh"))
    assert np.flatnonzero(np.diff(found.silence.astype(int))) == pytest.approx([30, 70, 100, 140], abs=5)


def test_earlier_utterances_do_not_change_an_alignment():
    """With several processes, the earlier utterances of an aligner depend on the speed of each process."""
    sound, used = spoken("e", "oh"), Aligner()
    used.align(spoken("oh", "oh") + 0.3 * noise(1.7, seed=1), ("oh", "oh"))
    np.testing.assert_array_equal(used.align(sound, ("e", "oh")).states, Aligner().align(sound, ("e", "oh")).states)


@pytest.mark.parametrize("sound", ["e", "oh"])
def test_the_pronunciation_that_is_said_is_found(tmp_path, sound):
    (tmp_path / "lexicon.txt").write_text("plugh OW1\nplugh(2) IY1\n")
    found = Aligner(tmp_path / "lexicon.txt").align(spoken(sound), ("\u201cplugh!\u201d", "\u2013"))
    np.testing.assert_array_equal(found.states, Aligner().align(spoken(sound), (sound,)).states)


def test_wrong_words_are_not_aligned():
    with pytest.raises(UnusableUtterance, match="the aligner found no path"):
        Aligner().align(spoken("e"), ("go", "forward", "ten", "meters", "and", "then", "turn", "left"))


def test_words_that_are_in_no_dictionary_are_named(tmp_path):
    lexicon = tmp_path / "lexicon.txt"
    lexicon.write_text("plugh P L AH G\n")
    with pytest.raises(UnusableUtterance) as raised:
        Aligner(lexicon).align(noise(1), ("go", "xyzzy", "plugh", "xyzzy", "frotz"))
    assert (str(raised.value), raised.value.detail) == ("a word not in the dictionary", "xyzzy frotz")


def test_a_lexicon_s_unknown_phone_is_named(tmp_path):
    lexicon = tmp_path / "lexicon.txt"
    lexicon.write_text("plugh P L UX G\n")
    with pytest.raises(DataError, match="line 1: plugh has the phone UX, which is not one of CMUdict's"):
        Aligner(lexicon)
