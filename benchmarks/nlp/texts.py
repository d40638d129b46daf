"""Read text files, parquet and Arrow files, JSON Lines, CSV and fastText files line by line."""

from __future__ import annotations

import csv
import json
import re
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import islice, product
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from benchmarks.cache import fingerprint
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system import text_files
from horovod_dpsgd.system.files import sha256
from horovod_dpsgd.terminal.installed import remedy, require
from horovod_dpsgd.terminal.progress import bar

if TYPE_CHECKING:
    import pyarrow

MAX_CHARACTERS = 2**16  # characters in a part of a line; longer lines are cut
BEFORE_A_WORD = re.compile(r".*\S(?= \S)", re.DOTALL)
ROWS = 1000  # in a read of a table
SEPARATORS = ",;\t|"
ABOVE_HEADER = 20  # lines at most, such as a title
FASTTEXT_LABEL = re.compile(r"(?<!\S)__label__(\S+)")
ARROW_FILE = b"ARROW1"  # the other form of Arrow files is a stream, which `datasets` writes


class Part(NamedTuple):
    """A line, or a part of a line longer than `MAX_CHARACTERS`, which is cut between words if possible.

    begins, ends: whether this is the first or the last part of the line.
    """

    text: str
    begins: bool = True
    ends: bool = True

    @property
    def characters(self) -> int:
        """The length of the text, with the line end."""
        return len(self.text) + self.ends


@dataclass(frozen=True)
class Text(ABC):
    """One part of a corpus: files that are read one after the other."""

    paths: tuple[Path, ...]

    @abstractmethod
    def pieces(self, path: Path) -> Iterator[str]:
        """Yield the text of a file in pieces of any length. Raises DataError, with its name, if it is damaged."""

    def parts(self) -> Iterator[Part]:
        """Yield all lines, without padding (see `_bare`), and long ones in parts. Raises DataError as `pieces` does."""
        for path in self.paths:
            yield from _parts(self.pieces(path))

    @cached_property
    def characters(self) -> int:
        """The number of characters. Counting them takes about a hundredth of the time of tokenizing."""
        with bar(f"measuring {self.paths[0]}", unit=""):
            return sum(part.characters for part in self.parts())

    def state(self) -> object:
        """Return a fingerprint of the files: it changes when they do. Its repr is hashed."""
        return fingerprint(self.paths)

    def inputs(self) -> list[dict[str, Any]]:
        """Return path, size and SHA-256 of every file."""
        return [
            {"path": str(path.resolve()), "bytes": path.stat().st_size, "sha256": sha256(path)} for path in self.paths
        ]


class PlainText(Text):
    """Text files in any encoding and compression that `text_files` reads."""

    def pieces(self, path: Path) -> Iterator[str]:
        return text_files.pieces(path)


class Table(Text):
    """Files with named columns. The column "text" is read as if its rows were in a text file.

    A row is one or more lines. A null is an empty line.
    """

    @abstractmethod
    def rows(self, path: Path, columns: Sequence[str]) -> Iterator[tuple[str, Sequence[Any]]]:
        """Yield where each row is in the file, and its values in these columns. Raises DataError as `pieces` does."""

    def has(self, columns: Sequence[str]) -> bool:
        """Return whether the first file can be read as a table with these columns."""
        try:
            return any(self.rows(self.paths[0], columns))
        except DataError:
            return False

    def pieces(self, path: Path) -> Iterator[str]:
        rows = (_as_lines(text, path, place) for place, (text,) in self.rows(path, ["text"]))
        return text_files.decoded(path, iter(lambda: b"".join(islice(rows, ROWS)), b""))


class MissingColumn(DataError):
    """A table lacks a column that was asked for."""


def _found(columns: Sequence[str], names: Sequence[str], where: object) -> list[str]:
    """Return the name of each column among `names`, ignoring case and padding unless the exact name is there."""
    found = []
    for column in columns:
        matches = [name for name in names if name.strip().lower() == column.strip().lower()]
        matches = [name for name in matches if name == column] or matches
        if not matches:
            raise MissingColumn(f"{where} has no column {column}, only {', '.join(names)[:200] or 'none'}")
        if len(matches) > 1:
            raise DataError(f"{where} has {len(matches)} columns named {column}")
        found += matches
    return found


class TableText(Table):
    """Parquet or Arrow files, as in data sets on the hub."""

    def rows(self, path: Path, columns: Sequence[str]) -> Iterator[tuple[str, Sequence[Any]]]:
        pyarrow = require("pyarrow", str(path), remedy("train", "nlp"))
        try:
            rows = (row for batch in _batches(path, columns) for row in zip(*batch.to_pydict().values(), strict=True))
            yield from ((f"row {number}", row) for number, row in enumerate(rows, 1))
        except (OSError, pyarrow.ArrowException) as error:
            raise DataError(f"{path} cannot be read: {error}") from error


def _batches(path: Path, columns: Sequence[str]) -> Iterator[pyarrow.RecordBatch]:
    from pyarrow import ipc, memory_map, parquet

    with memory_map(str(path)) as source:
        if path.suffix.lower() != ".arrow":
            file = parquet.ParquetFile(source)
            batches = file.iter_batches(ROWS, columns=_found(columns, file.schema_arrow.names, path))
        elif source.read(len(ARROW_FILE)) == ARROW_FILE:
            file = ipc.open_file(source)
            batches = map(file.get_batch, range(file.num_record_batches))
        else:
            source.seek(0)
            batches = ipc.open_stream(source)
        yield from (batch.select(_found(columns, batch.schema.names, path)) for batch in batches)


class CsvText(Table):
    """CSV and TSV files. The header is the first line that has the columns, and it shows the separator."""

    def rows(self, path: Path, columns: Sequence[str]) -> Iterator[tuple[str, Sequence[Any]]]:
        csv.field_size_limit(2**31 - 1)
        top, separator, header = _header(path, columns)
        indices = [header.index(name) for name in _found(columns, header, f"{path}, line {top}: the header")]
        reader = _reader(path, top, separator, quoted=separator != "\t" or _is_quoted(path, top, len(header)))
        place = f"line {top + 1}"
        try:
            for row in reader:
                if "".join(row[len(header) :]).strip():
                    raise csv.Error(f"{len(row)} fields, but {len(header)} in the header")
                if row != header and "".join(row).strip():  # files that were concatenated repeat the header
                    yield place, [row[index] if index < len(row) else None for index in indices]
                place = f"line {top + reader.line_num + 1}"
        except csv.Error as error:
            advice = f"put texts that contain {separator!r} or quotes in double quotes, and double the quotes in them"
            raise DataError(f"{path}, {place}: {error}: {advice} (in R, use write.csv, not write.table)") from error


def _header(path: Path, columns: Sequence[str]) -> tuple[int, str, list[str]]:
    """Return the header's line number, separator and names.

    If no line has the columns, return the likeliest header, so that the error names its columns and not a title.
    """
    lines = [*islice(text_files.lines(path), ABOVE_HEADER), "", ""]
    candidates = [
        (number, separator, next(csv.reader([line], delimiter=separator)))
        for (number, line), separator in product(enumerate(lines[:-1], 1), SEPARATORS)
    ]
    wanted = {column.strip().lower() for column in columns}
    shapes = Counter((separator, len(names)) for _, separator, names in candidates if len(names) > 1)

    def likelihood(candidate: tuple[int, str, list[str]]) -> tuple[int, ...]:
        number, separator, names = candidate
        matches = len(wanted.intersection(name.strip().lower() for name in names))
        if matches == len(wanted):
            return (matches,)
        # A title is narrower than the rows, or padded with empty fields, or followed by an empty line
        is_full = sum(map(bool, names)) > 1 and bool(lines[number].strip(SEPARATORS))
        return matches, is_full, shapes[separator, len(names)]

    return max(candidates, key=likelihood)


def _reader(path: Path, top: int, separator: str, quoted: bool) -> Any:
    lines = (f"{line}\n" for line in islice(text_files.lines(path), top, None))
    quoting: Any = csv.QUOTE_MINIMAL if quoted else csv.QUOTE_NONE
    return csv.reader(lines, delimiter=separator, quoting=quoting, skipinitialspace=True, strict=True)


def _is_quoted(path: Path, top: int, width: int) -> bool:
    """Return whether a TSV file quotes as CSV does. Many do not, and their texts may begin with a quotation mark.

    A quoted field with a tab and a line break is either one text, or several rows between two stray quotation marks.
    It is the latter if the lines with these marks look like the others: as wide, and with labels that others have too.
    """
    if next(islice(text_files.lines(path), top - 1, None)).startswith('"'):
        return True
    try:
        if not sum("\t" in field and "\n" in field for row in _reader(path, top, "\t", True) for field in row):
            return True
    except csv.Error:
        return False
    marked = [row for row in _reader(path, top, "\t", False) if _has_stray_quote(row)]
    if any(len(row) != width for row in marked):
        return True
    unseen, others = [set(column) for column in zip(*marked, strict=True)], 0
    for row in _reader(path, top, "\t", False):
        if len(row) == width and not _has_stray_quote(row):
            others += 1
            for values, value in zip(unseen, row, strict=False):
                values.discard(value)
    return others > 0 and all(unseen)


def _has_stray_quote(row: list[str]) -> bool:
    return any(field.count('"') % 2 for field in row)


class FastText(Table):
    """fastText's format: each line is a text with a word __label__NAME. Its columns are the text and the label."""

    def rows(self, path: Path, columns: Sequence[str]) -> Iterator[tuple[str, Sequence[Any]]]:
        for number, line in enumerate(text_files.lines(path), 1):
            if line.strip():
                names = FASTTEXT_LABEL.findall(line)
                yield f"line {number}", (FASTTEXT_LABEL.sub("", line), names if len(names) > 1 else "".join(names))


def as_table(path: Path) -> Table:
    """Return the table in a file whose name does not tell its format, such as train.txt."""
    first = next(filter(str.strip, text_files.lines(path)), "")
    kind = FastText if FASTTEXT_LABEL.search(first) else JsonText if first.startswith('{"') else CsvText
    return kind((path,))


class JsonText(Table):
    """JSON Lines, or a JSON array of objects."""

    def rows(self, path: Path, columns: Sequence[str]) -> Iterator[tuple[str, Sequence[Any]]]:
        for place, record in _objects(path):
            names = list(record) if isinstance(record, dict) else []
            yield place, [record[name] for name in _found(columns, names, f"{path}, {place}: the object")]


def _objects(path: Path) -> Iterator[tuple[str, Any]]:
    """Yield the value in each line, or each value of the array that the whole file is, with its place."""
    if next(text_files.pieces(path), "").lstrip().startswith("["):
        yield from ((f"object {number}", value) for number, value in enumerate(_parsed(text_files.read(path), path), 1))
        return
    for number, line in enumerate(text_files.lines(path), 1):
        if line.strip():
            yield f"line {number}", _parsed(line, path, number)


def _parsed(text: str, path: Path, line: int = 1) -> Any:
    try:
        return json.loads(text)
    except ValueError as error:
        at = line + getattr(error, "lineno", 1) - 1
        raise DataError(f'{path}, line {at}: this is not JSON ({getattr(error, "msg", error)})') from error


def as_bytes(value: object, path: Path, place: str) -> bytes:
    """Return the text in a table's cell as UTF-8. Raises DataError if it is not text or null."""
    if not isinstance(value, str | bytes | None):
        raise DataError(f"{path}, {place}: {repr(value)[:40]} is not text")
    return value.encode(errors="replace") if isinstance(value, str) else value or b""


def _as_lines(value: object, path: Path, place: str) -> bytes:
    text = as_bytes(value, path, place)
    return text if text.endswith(b"\n") else text + b"\n"


def _parts(pieces: Iterable[str]) -> Iterator[Part]:
    """Split pieces of text into lines, and long lines into parts. Text after the last line end is a line, too."""
    rest, begins = "", True
    for piece in pieces:
        *lines, rest = (rest + piece).split("\n")
        for line in lines:
            *cut, last = _cut(line)
            for part in cut:
                yield Part(part, begins, ends=False)
                begins = False
            yield Part(_bare(last), begins)
            begins = True
        *cut, rest = _cut(rest)
        for part in cut:
            yield Part(part, begins, ends=False)
            begins = False
    if rest or not begins:
        yield Part(_bare(rest), begins)


def _bare(line: str) -> str:
    """Remove spaces at the end, and with them a single leading space: every line of WikiText is padded in this way.

    Other leading spaces are kept as indentation.
    """
    bare = line.rstrip(" ")
    padded = len(bare) < len(line) and bare.startswith(" ") and not bare.startswith("  ")
    return bare[1:] if padded else bare


def _cut(line: str) -> Iterator[str]:
    """Yield the line in parts of up to `MAX_CHARACTERS`. The cuts do not depend on the text that follows later."""
    begin = 0
    while len(line) - begin > MAX_CHARACTERS:
        match = BEFORE_A_WORD.match(line, begin, begin + MAX_CHARACTERS)
        end = match.end() if match else begin + MAX_CHARACTERS
        yield line[begin:end]
        begin = end
    yield line[begin:]
