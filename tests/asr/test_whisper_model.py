"""Decoding loses and repeats no word, even if the model runs out of tokens, loops or writes timestamps."""

import itertools

import numpy as np
import pytest
import torch
from support.speech import RATE, spoken
from support.whisper import save_whisper

from benchmarks.asr import pieces, whisper_loops, whisper_model
from benchmarks.asr.loading.windows import log_mel

pytest.importorskip("transformers")
POSITIONS = 64


@pytest.fixture(scope="module")
def saved(folder):
    return str(save_whisper(folder / "whisper", positions=POSITIONS, begin_suppress_tokens=None))


@pytest.fixture(scope="module")
def whisper(saved):
    whisper = whisper_model.Whisper.read(saved, "en", may_fetch=False, say=print)
    whisper.processor.tokenizer.add_tokens([f"<|{step / 50:.2f}|>" for step in range(50)])
    return whisper


def features_of(whisper, *counts):
    """Returns a window with so many words for each count."""
    return log_mel(whisper.processor.feature_extractor, [spoken(*["a"] * count)[: 3 * RATE] for count in counts])


def count_words(window):
    is_loud = window.amax(0) > window.max() - 0.5
    return sum(loud for loud, _ in itertools.groupby(is_loud.tolist()))


@pytest.fixture
def decode(saved, whisper):
    """Decodes with transformers' own `generate`, and a model that writes `script(words in the window)`."""

    def decode(script, *counts):
        model = whisper_model.read_model(saved, may_fetch=False)
        tokenizer = whisper.processor.tokenizer
        rows = []

        def listen(module, inputs, output):
            texts = [script(count_words(window)) for window in inputs[0]]
            rows[:] = map(iter, tokenizer(texts, add_special_tokens=False).input_ids)

        def write(module, inputs, output):
            decode.steps += 1
            tokens = torch.tensor([[next(row, whisper.end)] for row in rows])
            return torch.nn.functional.one_hot(tokens, len(tokenizer)).float()

        decode.steps = 0
        model.resize_token_embeddings(len(tokenizer), mean_resizing=False)
        model.get_encoder().register_forward_hook(listen)
        model.proj_out.register_forward_hook(write)
        return whisper.hypotheses(model, whisper_model.encode(model, features_of(whisper, *counts)))

    return decode


def test_a_window_that_runs_out_of_tokens_is_decoded_in_parts(decode):
    word = " abcdefghijklmnopqrstuvwxyz0123456789"  # the tokens suffice for only one
    heard = decode(lambda count: word * count, 4, 1, 3)
    assert heard == [((word * count).strip(), True) for count in (4, 1, 3)]


def test_a_loop_is_tried_again_and_real_repetitions_stay(decode):
    heard = decode(lambda count: " no" * (count if count < 4 else 100), 4, 3)
    assert heard == [("no no no no", True), ("no no no", True)]


def test_a_lasting_loop_is_stopped_early_and_its_phrase_is_kept_once(decode):
    loop = " well" + "".join(f" thank you<|{step / 50:.2f}|>" for step in range(20))
    assert decode(lambda count: loop, 4) == [("well thank you", False)]
    assert decode(lambda count: loop, 1) == [("well thank you", False)]
    assert decode.steps < POSITIONS - 10


def test_two_timestamps_in_a_row_change_nothing(decode):
    texts = {1: " one", 2: " one<|0.50|><|0.50|> two"}
    assert decode(texts.get, 2, 1) == [("one two", True), ("one", True)]


@pytest.mark.parametrize(("length", "times", "repeated"), [(2, 16, 0), (2, 17, 32), (50, 2, 0), (50, 3, 100)])
def test_a_loop_needs_enough_repeats_and_enough_tokens(length, times, repeated):
    assert whisper_loops.repeated_tokens([99, *list(range(length)) * times]) == repeated


def test_the_halves_of_a_window_have_its_frames_in_order_and_whispers_padding(whisper):
    (window,) = features_of(whisper, 3)
    padding = window[0, -1]
    joined = torch.cat(list(pieces.halves(window)), dim=1)
    frames = [each[:, ~torch.isclose(each, padding).all(0)] for each in (window, joined)]
    assert torch.equal(*frames)


def test_silence_has_no_halves(whisper):
    (window,) = log_mel(whisper.processor.feature_extractor, [np.zeros(RATE, np.float32)])
    assert pieces.halves(window) is None
