"""Pronouncing dictionaries in the forms that CMU, Kaldi and users write, and the words of transcripts."""

from __future__ import annotations

import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.speech import write

from benchmarks.asr import prepare
from benchmarks.asr.loading import alignment, features
from benchmarks.asr.loading.lexicon import PHONES, read_lexicon, words_of
from horovod_dpsgd.errors import DataError

# ---- dictionaries ----


@pytest.mark.parametrize(
    "line",
    [
        "FROBNICATE  F R AA1 B N IH0 K EY2 T",  # CMUdict
        "frobnicate F R AA1 B N IH0 K EY2 T # jargon",
        "frobnicate\tf r aa b n ih k ey t",
        "frobnicate,F R AA B N IH K EY T",
        "Frobnicate: F R AA B N IH K EY T",
        "FROBNICATE 0.7 F_B R_I AA1_I B_I N_I IH0_I K_I EY2_I T_E",  # Kaldi's lexiconp.txt
        "frobnicate 1.0 0.8 1.12 0.95 F R AA B N IH K EY T #1",
    ],
)
def test_a_pronunciation_in_all_its_spellings(tmp_path, line):
    path = write(tmp_path / "lexicon.txt", f";;; ours\n# theirs\n\n<UNK> SPN\n!SIL SIL\nsil SIL\n[noise] NSN\n{line}\n")
    assert read_lexicon(path) == {"frobnicate": ("F R AA B N IH K EY T",)}


def test_apostrophes_are_those_of_transcripts(tmp_path):
    lexicon = read_lexicon(write(tmp_path / "x", "O\u2019Malley's OW M AE L IY Z\n"))
    for word in ("o\u2019malley's", "o'malley\u2019s"):
        assert words_of(word, lexicon.__contains__) == ["o'malley's"]


@pytest.mark.parametrize("second", ["TAHINI(2)", "TAHINI(1)", "tahini"])
def test_all_pronunciations_of_a_word_are_kept_in_order(tmp_path, second):
    path = write(tmp_path / "x", f"TAHINI T AH HH IY N IY\n{second} T AA HH IY N IY\nTAHINI T AH HH IY N IY\n")
    assert read_lexicon(path) == {"tahini": ("T AH HH IY N IY", "T AA HH IY N IY")}


@pytest.mark.parametrize(
    ("content", "words"),
    [
        ("GO G OW\nplugh\n", "line 2: plugh has no phones"),
        (";;; nothing\n", "has no words"),
        ("plugh 0.5\n", "line 1: plugh has no phones"),
        ("# IPA\nplugh p l \u028c \u0261\n", "line 2: plugh has the phone \u028c, which is not one of CMUdict's"),
        (";;; CMUdict 0.7b\ncaf\xe9 K AE F EY\n".encode("latin-1"), "is not UTF-8 text in line 2"),
    ],
)
def test_a_dictionary_that_cannot_be_used_is_refused_before_any_audio_is_read(
    tmp_path, monkeypatch, capsys, content, words
):
    for part in ("train", "dev"):
        write(tmp_path / part / "text", "a GO\n")
        write(tmp_path / part / "a.wav", b"")
    arguments = {"--train": "train", "--heldout": "dev", "--output": "out", "--lexicon": "x.dict"}
    paths = [str(word) for key, name in arguments.items() for word in (key, tmp_path / name)]
    write(tmp_path / "x.dict", content)
    monkeypatch.setattr(sys, "argv", ["prepare.py", "audio", *paths])
    monkeypatch.setattr(features, "read_audio", None)
    with pytest.raises(SystemExit):
        prepare.main()
    (line,) = (line for line in capsys.readouterr().err.splitlines() if not line.startswith("found "))
    assert "x.dict" in line and words in line
    assert not (tmp_path / "out").exists()  # so that the user can repeat the command with another dictionary


@settings(max_examples=80, deadline=None, derandomize=True)
@given(st.lists(st.tuples(st.sampled_from(sorted(PHONES)), st.sampled_from(["", "0", "1", "2"])), min_size=1))
def test_stress_and_place_of_any_phones_are_left_out(tmp_path_factory, phones):
    written = " ".join(f"{phone}{stress}_I" for phone, stress in phones)
    path = write(tmp_path_factory.mktemp("lexicon") / "x", f"word {written}\n")
    assert read_lexicon(path) == {"word": (" ".join(phone for phone, _ in phones),)}


# ---- transcripts ----

KNOWN = {"hello", "world", "don't", "'cause", "mr.", "well-known", "long", "term", "dogs'", "a", "b"}


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("hello,", "hello"),
        ("\u201chello!\u201d", "hello"),
        ("(world).", "world"),
        ("\xbfhello?", "hello"),
        ("don\u2019t", "don't"),
        ("'don't'", "don't"),
        ("'cause,", "'cause"),
        ("dogs';", "dogs'"),
        ("mr.", "mr."),
        ("well-known", "well-known"),
        ("long-term", "long term"),
        ("hello\u2014world...", "hello world"),
        ("\u2013", ""),
        ("...", ""),
        ("hel\xadlo\u200b", "hello"),  # with a soft hyphen, as in text from a web page
    ],
)
def test_punctuation_is_no_part_of_a_word(written, meant):
    assert words_of(written, KNOWN.__contains__) == meant.split()


@pytest.mark.parametrize("written", ["frotz,", "hello-frotz", "[hello]", "<hello>", "[long", "a&b", "42", "100%"])
def test_what_is_said_otherwise_than_it_is_written_is_not_guessed(written):
    assert words_of(written, KNOWN.__contains__) is None


def test_a_lexicon_is_read_and_its_damage_named(tmp_path):
    path = tmp_path / "lexicon.txt"
    path.write_text("XYZZY  Z IH Z IY\n\n")
    assert alignment.read_lexicon(path) == {"xyzzy": ("Z IH Z IY",)}
    path.write_text("XYZZY\n")
    with pytest.raises(DataError, match=r"lexicon.txt, line 1: XYZZY has no phones"):
        alignment.read_lexicon(path)
