"""Read the rows of parquet, Arrow, CSV, JSON and fastText files."""

import csv
import json
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import islice, product
from pathlib import Path
from typing import Any

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system import text_files
from horovod_dpsgd.terminal.installed import remedy, require

ROWS = 1000  # in a read of a table
SEPARATORS = ",;\t|"
ABOVE_HEADER = 20  # lines at most, such as a title
FASTTEXT_LABEL = re.compile(r"(?<!\S)__label__(\S+)")
ARROW_FILE = b"ARROW1"  # the other form of Arrow files is a stream, which `datasets` writes
RECORDS = "save the records as JSON Lines or as one array (in pandas, to_json(orient='records'))"
RECORD = "<record>"  # in place of a column's name, it asks for the whole row as a dictionary
Rows = Iterator[tuple[str, Sequence[Any]]]  # where each row is in its file, and its values
Reader = Callable[[Path, Sequence[str]], Rows]  # reads these columns of a file. Raises DataError if it is damaged


class MissingColumn(DataError):
    """A table lacks a column that was asked for."""


def _found(columns: Sequence[str], names: Collection[str], where: object, advice: str = "") -> list[str]:
    """Return the name of each column among `names`, ignoring case and padding unless the exact name is there."""
    found = []
    for column in columns:
        matches = [name for name in names if name.strip().lower() == column.strip().lower()]
        matches = [name for name in matches if name == column] or matches
        if not matches and column != RECORD:
            raise MissingColumn(f"{where} has no column {column}, only {', '.join(names)[:200] or 'none'}{advice}")
        if len(matches) > 1:
            raise DataError(f"{where} has {len(matches)} columns named {column}")
        found += matches or [column]
    return found


def _values(record: dict[str, Any], names: Sequence[str]) -> list[Any]:
    return [record if name == RECORD else record.get(name) for name in names]


def _without_nulls(value: Any) -> Any:
    """Remove the keys that Arrow has added to each object because other rows have them."""
    if isinstance(value, dict):
        return {key: _without_nulls(item) for key, item in value.items() if item is not None}
    return [_without_nulls(item) for item in value] if isinstance(value, list) else value


def arrow_rows(path: Path, columns: Sequence[str]) -> Rows:
    """Read a parquet or Arrow file, as in data sets on the hub."""
    pyarrow = require("pyarrow", str(path), remedy("text"))
    try:
        yield from ((f"row {number}", row) for number, row in enumerate(_arrow_values(path, columns), 1))
    except (OSError, pyarrow.ArrowException) as error:
        raise DataError(f"{path} cannot be read: {error}") from error


def _arrow_values(path: Path, columns: Sequence[str]) -> Iterator[Sequence[Any]]:
    from pyarrow import ipc, memory_map, parquet

    with memory_map(str(path)) as source:
        if path.suffix.lower() != ".arrow":
            file = parquet.ParquetFile(source)
            names = _found(columns, file.schema_arrow.names, path)
            batches = file.iter_batches(ROWS, columns=None if RECORD in names else names)
        elif source.read_at(len(ARROW_FILE), 0) == ARROW_FILE:
            batches = ipc.open_file(source).read_all().to_batches(ROWS)
        else:
            batches = ipc.open_stream(source)
        for batch in batches:
            names = _found(columns, batch.schema.names, path)
            for record in (batch if RECORD in names else batch.select(names)).to_pylist():
                yield _values(_without_nulls(record), names)


def csv_rows(path: Path, columns: Sequence[str]) -> Rows:
    """Read a CSV or TSV file. The header is the first line that has the columns, and it shows the separator."""
    csv.field_size_limit(2**31 - 1)
    top, separator, header = _header(path, [column for column in columns if column != RECORD])
    no_header = " (if the file has no header, add a first line that names the columns, separated as in the rows)"
    names = _found(columns, header, f"{path}, line {top}: the header", no_header)
    reader = _reader(path, top, separator, quoted=separator != "\t" or _is_quoted(path, top, len(header)))
    place = f"line {top + 1}"
    try:
        for row in reader:
            if "".join(row[len(header) :]).strip():
                raise csv.Error(f"{len(row)} fields, but {len(header)} in the header")
            if row != header and "".join(row).strip():  # files that were concatenated repeat the header
                yield place, _values(dict(zip(header, row, strict=False)), names)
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

    top, separator, header = max(candidates, key=likelihood)
    below = [line for line in lines[top:] if line.strip()]
    used = [mark for mark in SEPARATORS if below and all(mark in line for line in below)]
    if len(header) > 1 and used and separator not in used and '"' not in below[0]:  # quoted texts may span lines
        raise DataError(f"{path}, line {top}: the header is separated by {separator!r}, but the rows by {used[-1]!r}")
    return top, separator, header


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


def json_rows(path: Path, columns: Sequence[str]) -> Rows:
    """Read JSON Lines, or a JSON array of objects."""
    for place, record in _objects(path):
        if isinstance(record, list) and all(isinstance(item, dict) for item in record):
            record = {"messages": record}  # a conversation without an object around it
        names = list(record) if isinstance(record, dict) else []
        yield place, _values(record, _found(columns, names, f"{path}, {place}: the object"))


def _objects(path: Path) -> Iterator[tuple[str, Any]]:
    """Yield the value in each line, or each value of the array that the whole file is, with its place."""
    first, *second = list(islice(filter(None, map(str.strip, text_files.lines(path))), 2)) or [""]
    has_array_per_line = second and first.endswith("]") and second[0].startswith("[")
    is_one_array = first.startswith("[") and not has_array_per_line
    if is_one_array or first.endswith(("{", "[", ",")) or (first and not second and ".json" in path.suffixes):
        whole = _parsed(text_files.read(path), path)
        if isinstance(whole, dict) and any(isinstance(value, dict | list) for value in whole.values()):
            raise DataError(f"{path} is a single object, with the keys {', '.join(whole)[:200]}: {RECORDS}")
        records = whole if isinstance(whole, list) else [whole]
        yield from ((f"object {number}", record) for number, record in enumerate(records, 1))
    else:
        lines = enumerate(text_files.lines(path), 1)
        yield from ((f"line {number}", _parsed(line, path, number)) for number, line in lines if line.strip())


def _parsed(text: str, path: Path, line: int = 1) -> Any:
    try:
        return json.loads(text)
    except ValueError as error:
        at = line + getattr(error, "lineno", 1) - 1
        raise DataError(f'{path}, line {at}: this is not JSON ({getattr(error, "msg", error)}): {RECORDS}') from error


def fasttext_rows(path: Path, columns: Sequence[str]) -> Rows:
    """Read fastText's format: each line is a text with a word __label__NAME. Its columns are the text and the label."""
    for number, line in enumerate(text_files.lines(path), 1):
        if line.strip():
            names = FASTTEXT_LABEL.findall(line)
            values = FASTTEXT_LABEL.sub("", line), names if len(names) > 1 else "".join(names)
            yield f"line {number}", values[: len(columns)]


def by_content(path: Path, columns: Sequence[str]) -> Rows:
    """Read a file whose name does not tell its format, such as train.txt."""
    first = next(filter(str.strip, text_files.lines(path)), "")
    is_json = first.startswith(('{"', '[{"'))
    reader = fasttext_rows if FASTTEXT_LABEL.search(first) else json_rows if is_json else csv_rows
    return reader(path, columns)


def as_bytes(value: object, place: str) -> bytes:
    """Return the text in a table's cell as UTF-8. Raises DataError if it is not text or null."""
    if not isinstance(value, str | bytes | None):
        advice = f": if it is a whole column, {RECORDS}" if isinstance(value, dict | list) else ""
        raise DataError(f"{place}: {repr(value)[:40]} is not text{advice}")
    return value.encode(errors="replace") if isinstance(value, str) else value or b""
