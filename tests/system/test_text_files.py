"""A text gives the same lines in every encoding. A file that is not text gives an error with the line number."""

import bz2
import codecs
import gzip
import lzma
import tracemalloc
from unittest import mock

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system import text_files

TEXT = "  def f():\n\treturn 'é\f\x85\u2028x'\n\n\x1e Ω𝄞  \n"
LINES = ["  def f():", "\treturn 'é\f\x85\u2028x'", "", "\x1e Ω𝄞  "]
fuzz = settings(
    derandomize=True, max_examples=200, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "some.txt"


def saved(path, content):
    path.write_bytes(content)
    return path


def error_line(path, content):
    with pytest.raises(DataError) as caught:
        list(text_files.lines(saved(path, content)))
    line = str(caught.value)
    assert line.startswith(str(path)) and "\n" not in line
    return line.removeprefix(str(path))


# Different ways to save TEXT
FORMS = {
    "as it is": TEXT.encode(),
    "UTF-8 with a mark": TEXT.encode("utf-8-sig"),
    "UTF-16, little-endian": codecs.BOM_UTF16_LE + TEXT.encode("utf-16-le"),
    "UTF-16, big-endian": codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
    "Windows' line ends": TEXT.replace("\n", "\r\n").encode(),
    "old Macs' line ends": TEXT.replace("\n", "\r").encode(),
    "no last line end": TEXT.encode().removesuffix(b"\n"),
    "compressed": gzip.compress(TEXT.encode("utf-16"), mtime=0),
    "joined from two with marks": b"".join(part.encode("utf-8-sig") for part in TEXT.splitlines(keepends=True)),
}


@pytest.mark.parametrize("piece", [4, 7, 2**20])
@pytest.mark.parametrize("form", FORMS)
def test_a_text_is_the_same_in_every_form(path, form, piece, monkeypatch):
    monkeypatch.setattr(text_files, "PIECE", piece)
    saved(path, FORMS[form])
    assert list(text_files.lines(path)) == LINES
    assert text_files.read(path).removesuffix("\n") == TEXT.removesuffix("\n")


@pytest.mark.parametrize(("content", "expected"), [(b"", []), (b"\n", [""]), (b"a\n\n", ["a", ""])])
def test_an_empty_line_is_one_where_it_ends(path, content, expected):
    assert list(text_files.lines(saved(path, content))) == expected


# Without NUL, which no text has, U+FEFF, which is always read as a byte-order mark, and CR, which ends a line
characters = st.characters(exclude_categories=["Cs"], exclude_characters="\0\r\ufeff")


@fuzz
@given(
    text=st.text(characters, max_size=40),
    encoding=st.sampled_from(["utf-8", "utf-8-sig", "utf-16"]),
    line_end=st.sampled_from(["\n", "\r\n", "\r"]),
    piece=st.integers(4, 20),
)
def test_any_text_is_the_same_in_every_form(path, text, encoding, line_end, piece):
    saved(path, text.replace("\n", line_end).encode(encoding))
    with mock.patch.object(text_files, "PIECE", piece):
        assert text_files.read(path) == text
        assert list(text_files.lines(path)) == text.removesuffix("\n").split("\n") * bool(text)


@fuzz
@given(text=st.text(characters, max_size=40), piece=st.integers(4, 20))
def test_the_number_is_that_of_the_line_that_is_wrong(path, text, piece):
    with mock.patch.object(text_files, "PIECE", piece):
        for wrong in (b"\xe9 ", b"\0"):
            line = error_line(path, text.replace("\n", "\r\n").encode() + wrong + b"\r\n")
            assert f" in line {1 + text.count(chr(10))}, " in line


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (b"one\ntwo\nun caf\xe9 noir\n", 'is not UTF-8 text in line 3, at "un caf\\xe9": '),
        ("été\nhiver\n".encode("utf-16-le"), "save it as UTF-8, for example with iconv"),
        ("one\ntwo\n".encode("utf-16-be"), 'in line 1, at "\\x00": '),
        ("one\ntwo\n".encode("utf-32"), 'is not UTF-8 text in line 1, at "\\x00": '),
        ("a\nbc".encode("utf-16")[:-1], 'is not UTF-16-LE text in line 2, at "\\x63": unless it is damaged'),
        (b"one\ntwo" + bytes(100), 'in line 2, at "two\\x00": unless it is damaged'),
        (bz2.compress(b"one\n"), "Unpack an archive first"),
        (lzma.compress(b"one\n"), "Unpack an archive first"),
        (b"version https://git-lfs.github.com/spec/v1\noid sha256:0\n", "is a pointer of Git LFS, not the file itself"),
        (gzip.compress(b"one\ntwo\n" * 100, mtime=0)[:-12], "cannot be read: Compressed file ended"),
    ],
)
def test_what_is_no_text_is_named(path, content, words):
    assert words in error_line(path, content)


def test_a_file_that_is_not_there_is_named(path):
    with pytest.raises(DataError, match=r"some\.txt cannot be read: No such file"):
        text_files.read(path)


def test_a_long_line_in_pieces_takes_little_memory(path):
    saved(path, b"word " * 4_000_000)
    tracemalloc.start()
    assert sum(map(len, text_files.pieces(path))) == 20_000_000
    _, most = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert most < 8 * text_files.PIECE


@pytest.mark.parametrize("cell", ["-1", "+2", "-3.7", "-3,7", "-.5", "-1.5E-3", "-5 %", "-", "++", "a=1"])
def test_a_plain_number_needs_no_apostrophe(cell):
    assert text_files.spreadsheet_text(cell) == cell


@pytest.mark.parametrize("cell", ["=1", "-1+1", "+1-A1", "-e1", "@1", "\t-1", "-1\n=2", " =1"])
def test_a_formula_gets_an_apostrophe(cell):
    assert text_files.spreadsheet_text(cell) == f"'{cell}"
