"""Word and character errors, and the normalization before them."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from benchmarks.asr.error_rates import count, normalized


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("  Hello,  WORLD! ", "hello world"),
        ("I\N{RIGHT SINGLE QUOTATION MARK}m 'here' at 3.5 € \N{EM DASH} well-known", "i'm here at 3 5 € well known"),
        ("Cafe\N{COMBINING ACUTE ACCENT} Straße", "café straße"),
        ("नमस्ते, दुनिया।", "नमस्ते दुनिया"),  # its vowel signs are combining marks
        ("مَرْحَبًا؟", "مَرْحَبًا"),
        ("...", ""),
    ],
)
def test_only_case_and_punctuation_are_ignored(text, expected):
    assert normalized(text) == expected


def test_spaces_do_not_count_in_a_language_without_them():
    assert normalized("你好\N{FULLWIDTH COMMA}世界。", has_spaces=False) == normalized("你好 世界", False) == "你好世界"


SENTENCES = st.text("aBé.' ि", max_size=20).map(normalized)


@settings(derandomize=True, max_examples=100, deadline=None)
@given(st.lists(st.tuples(SENTENCES.filter(bool), SENTENCES), min_size=1, max_size=4))
def test_the_rates_are_those_of_jiwer(pairs):
    jiwer = pytest.importorskip("jiwer")
    references, hypotheses = map(list, zip(*pairs, strict=True))
    word_errors, words, character_errors, characters = map(
        sum, zip(*map(count, references, hypotheses, strict=True), strict=True)
    )
    assert word_errors / words == pytest.approx(jiwer.wer(references, hypotheses))
    assert character_errors / characters == pytest.approx(jiwer.cer(references, hypotheses))
