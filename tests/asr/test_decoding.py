"""Phones and the search, against PocketSphinx's own labels, exhaustive search and closed forms."""

from itertools import pairwise, product

import numpy as np
import pytest
import torch
from support.speech import spoken

from benchmarks.asr import decoding
from benchmarks.asr.loading.alignment import Aligner
from benchmarks.asr.model import AcousticModel
from benchmarks.asr.phones import PHONE_STATES, phone_states_of_senones, phones_of


def test_the_phones_of_an_alignment_are_the_pronunciation_of_its_words():
    senones, silence = Aligner().align(spoken("e", "oh", "e"), ("e", "oh", "e"))
    path = phone_states_of_senones()[senones]
    assert phones_of(path) == ["IY", "OW", "IY"]
    assert (path[silence] < 3).all()


def test_a_repeated_phone_counts_twice_and_silence_not_at_all():
    assert phones_of(np.array([2, 3, 3, 4, 5, 3, 4, 5, 5, 0, 1, 2, 6, 7])) == ["AA", "AA", "AE"]


@pytest.mark.parametrize("frames", [1, 2, 6])
def test_viterbi_finds_the_best_of_all_paths(frames):
    numbers = np.random.default_rng(frames)
    emissions, transitions = numbers.normal(size=(frames, 3)), 2 * numbers.normal(size=(3, 3))
    transitions[0, 1] = -np.inf

    def score(path):
        return emissions[range(frames), path].sum() + sum(transitions[pair] for pair in pairwise(path))

    assert tuple(decoding.viterbi(emissions, transitions)) == max(product(range(3), repeat=frames), key=score)


def test_without_weights_the_phone_loop_is_a_markov_chain_with_the_smoothed_bigram(monkeypatch):
    monkeypatch.setattr(decoding, "BIGRAM_WEIGHT", 1)
    monkeypatch.setattr(decoding, "PHONE_BONUS", 0)
    counts = np.zeros((PHONE_STATES, PHONE_STATES), int)
    counts[5, 5], counts[5, 9] = 29, 9
    chain = np.exp(decoding.phone_loop(counts))
    np.testing.assert_allclose(chain.sum(1), 1)
    np.testing.assert_allclose(chain[5, [5, 9, 6, 7]], [3 / 4, 10 / 49 / 4, 1 / 49 / 4, 0])


def test_no_kernel_is_kept_for_each_length():
    """oneDNN's cache of them grew by 600 MB over 400 utterances."""
    model = AcousticModel(input=4, states=5, layers=1, cells=8, bottleneck=None).eval().requires_grad_(False)

    def operators(work):
        with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
            work()
        return " ".join(event.name for event in profile.events())

    assert "mkldnn" not in operators(lambda: list(decoding.log_posteriors(model, np.zeros((30, 4), np.float32))))
    assert "mkldnn" in operators(lambda: model(torch.zeros(1, 30, 4))), "training keeps oneDNN"
