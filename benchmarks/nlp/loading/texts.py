"""Read a text as a whole or line by line, from text files or from a column of tables."""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, islice, pairwise
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks.common.cache import fingerprint
from benchmarks.common.loading import groups, tables
from horovod_dpsgd.system import text_files
from horovod_dpsgd.terminal.progress import bar

MAX_CHARACTERS = 2**16  # characters in a part of a line; longer lines are cut
BEFORE_A_WORD = re.compile(r".*\S(?= \S)", re.DOTALL)
UP_TO_LAST_SPACE = re.compile(r".*\s", re.DOTALL)
CONTEXT = 2**10  # characters on each side of a cut that may affect the tokens at the cut; far more than a word has


class Part(NamedTuple):
    """A line, a record or a stretch of a `WholeText`. Lines longer than `MAX_CHARACTERS` are cut into several parts.

    Attributes:
        begins, ends: Whether this is the first or the last part of the line.
        answers: For a conversation, the ranges of characters that are trained.
        warnings: What is not used as the record at `place` means it.
        context: For a stretch of a `WholeText`, the text before and after it.
    """

    text: str
    begins: bool = True
    ends: bool = True
    answers: Sequence[tuple[int, int]] = ()
    warnings: Sequence[str] = ()
    place: str = ""
    context: tuple[str, str] | None = None

    @property
    def lines(self) -> int:
        """The number of lines or records that this part adds to the text."""
        if self.context is None:
            return int(self.begins)
        is_last = not self.context[1]
        return self.text.count("\n") + (is_last and not self.text.endswith("\n"))


@dataclass(frozen=True)
class Text:
    """One part of a corpus: files that are read one after the other. Reading a damaged file raises DataError."""

    paths: tuple[Path, ...]
    reader: tables.Reader | None = None  # None for text files
    remarks: tuple[str, ...] = ()  # for the user, about files that are missing or left out
    columns: Sequence[str] = ("text",)  # what is read of tables
    unit = "lines"
    size_unit = "character"  # what progress bars count

    def rows(self, columns: Sequence[str]) -> Iterator[tuple[Path, str, Sequence[Any]]]:
        """Yield the file and the place of each row, and its values in these columns."""
        for path in self.paths:
            for place, values in (self.reader or tables.by_content)(path, columns):
                yield path, f"{path}, {place}", values

    def possible_groups(self, used: Sequence[str]) -> dict[str, np.ndarray]:
        """Return the `groups` by each column whose name suggests groups, besides the columns that are `used`."""
        return {column: self.groups(column, used) for column in groups.likely(self._header(used), used)}

    def groups(self, column: str, used: Sequence[str]) -> np.ndarray:
        """Return the `groups.numbers` of all rows. The header is recognized by the columns that are `used`."""
        if column in self._header(used):  # some JSON objects, or some files, may lack it
            return groups.numbers(values[-1].get(column) for *_, values in self.rows((*used, tables.RECORD)))
        return groups.numbers(values[-1] for *_, values in self.rows((*used, column)))

    def _header(self, used: Sequence[str]) -> list[str]:
        paths = filter(tables.reader_of, self.paths)
        return list(dict.fromkeys(name for path in paths for name in tables.column_names(path, used)))

    def parts(self) -> Iterator[Part]:
        """Yield all lines, without padding (see `_bare`), and long ones in parts."""
        for path in self.paths:
            yield from line_parts(self._pieces(path))

    def _pieces(self, path: Path) -> Iterator[str]:
        return _column(path, self.reader(path, self.columns)) if self.reader else text_files.pieces(path)

    @cached_property
    def size(self) -> int:
        """The total of a progress bar, in `size_unit`. Counting takes about a hundredth of the time of tokenizing."""
        with bar(f"measuring {self.paths[0]}", unit=""):
            return self._measure()

    def _measure(self) -> int:
        return sum(map(self.size_of, self.parts()))

    def size_of(self, part: Part) -> int:
        """Return how much of `size` one of the parts has."""
        return len(part.text) + part.ends

    def state(self) -> object:
        """Return a fingerprint that changes when the text does. Its repr is hashed."""
        files = fingerprint(self.paths)  # alone, it finds the texts that earlier versions have prepared
        return files if tuple(self.columns) == ("text",) else (files, self.columns)


class StrippedText(Text):
    """A text whose lines lose their leading spaces too."""

    def parts(self) -> Iterator[Part]:
        for part in super().parts():
            yield part._replace(text=part.text.lstrip(" ")) if part.begins else part

    def state(self) -> object:
        return "stripped", super().state()


class WholeText(Text):
    """A text that is tokenized as one string, with all its white space. Each file and each row begins on a new line."""

    def parts(self) -> Iterator[Part]:
        """Yield stretches of up to `MAX_CHARACTERS`, each with its context."""
        before = ""
        for stretch, following in pairwise(chain(self._stretches(), [""])):
            yield Part(stretch, ends=False, context=(before, following[:CONTEXT]))
            before = stretch[-CONTEXT:]

    def _stretches(self) -> Iterator[str]:
        rest = ""
        for path in self.paths:
            if rest and not rest.endswith("\n"):
                rest += "\n"
            for piece in self._pieces(path):
                rest += piece
                while len(rest) > MAX_CHARACTERS:
                    match = UP_TO_LAST_SPACE.match(rest, MAX_CHARACTERS // 2, MAX_CHARACTERS)
                    end = match.end() if match else MAX_CHARACTERS
                    yield rest[:end]
                    rest = rest[end:]
        if rest:
            yield rest

    def state(self) -> object:
        return "whole", super().state()


def as_tokenized(text: Text, tokenize: str) -> Text:
    """Return running text in the form that `data_options.tokenize` asks for: as a whole, or line by line."""
    if tokenize == "whole":
        return WholeText(text.paths, text.reader, text.remarks, text.columns)
    if tokenize == "stripped_lines":
        return StrippedText(text.paths, text.reader, text.remarks, text.columns)
    return text


def _column(path: Path, rows: tables.Rows) -> Iterator[str]:
    """Yield a table's column as if it were a text file. A row is one or more lines, and a null is an empty line."""
    lines = (tables.as_bytes(text, f"{path}, {place}").removesuffix(b"\n") + b"\n" for place, (text,) in rows)
    return text_files.decoded(path, iter(lambda: b"".join(islice(lines, tables.ROWS)), b""))


def line_parts(pieces: Iterable[str]) -> Iterator[Part]:
    """Split pieces of text into lines, and long lines into parts. Text after the last line end is a line, too.

    The cuts do not depend on the text that follows later.
    """
    rest = ""
    begins = True
    for piece in pieces:
        lines = (rest + piece).split("\n")
        for number, line in enumerate(lines, 1):
            start = 0
            while len(line) - start > MAX_CHARACTERS:
                match = BEFORE_A_WORD.match(line, start, start + MAX_CHARACTERS)
                end = match.end() if match else start + MAX_CHARACTERS
                yield Part(line[start:end], begins, ends=False)
                start = end
                begins = False
            rest = line[start:]
            if number < len(lines):  # the last line continues in the next piece
                yield Part(_bare(rest), begins)
                begins = True
    if rest or not begins:
        yield Part(_bare(rest), begins)


def _bare(line: str) -> str:
    """Remove spaces at the end, and with them a single leading space: every line of WikiText is padded in this way.

    Other leading spaces are kept as indentation.
    """
    bare = line.rstrip(" ")
    padded = len(bare) < len(line) and bare.startswith(" ") and not bare.startswith("  ")
    return bare[1:] if padded else bare
