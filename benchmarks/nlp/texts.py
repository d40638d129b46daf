"""Read text files, parquet and Arrow files, and JSON lines line by line."""

from __future__ import annotations

import json
import re
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from benchmarks.cache import fingerprint
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system import text_files
from horovod_dpsgd.system.files import sha256
from horovod_dpsgd.terminal.installed import remedy
from horovod_dpsgd.terminal.progress import bar

if TYPE_CHECKING:
    import pyarrow

LONGEST = 2**16  # characters in a part of a line; longer lines are cut
BEFORE_A_WORD = re.compile(r".*\S(?= \S)", re.DOTALL)
ROWS = 1000  # in a read of a parquet file
ARROW_FILE = b"ARROW1"  # the other form of Arrow files is a stream, which `datasets` writes


class Part(NamedTuple):
    """A line, or a part of a line longer than `LONGEST`, which is cut before the space in front of a word if possible.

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


class TableText(Text):
    """The column "text" of parquet or Arrow files, as in data sets on the hub, read as if its rows were in a text file.

    A row is one or more lines. A null is an empty line.
    """

    def pieces(self, path: Path) -> Iterator[str]:
        try:
            import pyarrow
        except ImportError as error:
            raise DataError(f"{path} needs pyarrow to be read: {remedy('train', 'nlp')}") from error
        try:
            yield from text_files.decoded(path, _rows(path))
        except (OSError, KeyError, pyarrow.ArrowException) as error:  # KeyError: two columns are called text
            raise DataError(f"{path} cannot be read: {error}") from error


def _rows(path: Path) -> Iterator[bytes]:
    """Yield the text of the rows as bytes with line ends, some rows at a time."""
    for batch in _batches(path):
        rows = batch.column("text").to_pylist()
        if others := [row for row in rows if not isinstance(row, str | bytes | None)]:
            raise DataError(f"{path}: column text holds {repr(others[0])[:40]}, not text")
        yield b"".join(map(_as_lines, rows))


def _batches(path: Path) -> Iterator[pyarrow.RecordBatch]:
    from pyarrow import ipc, memory_map, parquet

    with memory_map(str(path)) as source:
        if path.suffix.lower() != ".arrow":
            file = parquet.ParquetFile(source)
            names, batches = file.schema_arrow.names, file.iter_batches(ROWS, columns=["text"])
        elif source.read(len(ARROW_FILE)) == ARROW_FILE:
            file = ipc.open_file(source)
            names, batches = file.schema.names, map(file.get_batch, range(file.num_record_batches))
        else:
            source.seek(0)
            batches = ipc.open_stream(source)
            names = batches.schema.names
        if "text" not in names:
            raise DataError(f"{path} has no column text, only {', '.join(names)}: rename the one that holds the text")
        yield from batches


class JsonText(Text):
    """The key "text" of JSON lines, or of the objects in a JSON array, read as the column "text" of parquet files."""

    def pieces(self, path: Path) -> Iterator[str]:
        return text_files.decoded(path, map(_as_lines, _values(path)))


def _values(path: Path) -> Iterator[str | None]:
    for place, record in _objects(path):
        value = record.get("text", 0) if isinstance(record, dict) else 0
        if not isinstance(value, str | None):
            raise DataError(f'{path}, {place}: an object with a key "text" that holds text is expected')
        yield value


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
        raise DataError(f'{path}, line {at}: this is not JSON, but an object with a key "text" is expected') from error


def _as_lines(row: str | bytes | None) -> bytes:
    text = row.encode(errors="replace") if isinstance(row, str) else row or b""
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
    """Yield the line in parts of up to `LONGEST` characters. The cuts do not depend on the text that follows later."""
    begin = 0
    while len(line) - begin > LONGEST:
        match = BEFORE_A_WORD.match(line, begin, begin + LONGEST)
        end = match.end() if match else begin + LONGEST
        yield line[begin:end]
        begin = end
    yield line[begin:]
