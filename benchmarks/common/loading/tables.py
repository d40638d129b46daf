"""Read the rows of parquet, Arrow, CSV, JSON and fastText files."""

import json
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import Any

from benchmarks.common.loading import delimited, limits
from benchmarks.common.loading.delimited import Skip, refuse
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system import text_files
from horovod_dpsgd.system.once import Once
from horovod_dpsgd.system.processes import environment_local_rank
from horovod_dpsgd.terminal.installed import require
from horovod_dpsgd.terminal.progress import say

ROWS = 1000  # in a read of a table
BYTES = 2**23  # in such a read, on average, if the rows are as large as images
FASTTEXT_LABEL = re.compile(r"(?<!\S)__label__(\S+)")
ARROW_FILE = b"ARROW1"  # the other form of Arrow files is a stream, which `datasets` writes
SHARD = re.compile(r"(?P<set>.*?)(?P<number>\d+)-of-(?P<all>\d+)(-[\da-f]+)?\.")  # older names also have a checksum
SHARD_NUMBER = re.compile(r"[-_.]?(part|shard|chunk)?[-_.]?\d+(-of-\d+)?(-[\da-f]+)?(?=\.)")
JSON_LINES = ("jsonl", "json", "ndjson", "jsonlines")
HALF_CHARACTER = re.compile(r"[\ud800-\udfff]")  # a surrogate without its partner
RECORDS = "save the records as JSON Lines or as one array (in pandas, to_json(orient='records'))"
RECORD = "<record>"  # in place of a column's name, it asks for the whole row as a dictionary
Rows = Iterator[tuple[str, Sequence[Any]]]  # where each row is in its file, and its values
Reader = Callable[[Path, Sequence[str]], Rows]  # reads these columns of a file. Raises DataError if it is damaged

_say_once = Once(lambda message, place: say(message % place))


class MissingColumn(DataError):
    """A table lacks a column that was asked for."""


def name_of(column: str, names: Sequence[str]) -> str:
    """Return the name of a column that may be given by its number, from 1. A column of that name comes first."""
    is_number = column not in names and column.isdecimal() and 0 < int(column) <= len(names)
    return names[int(column) - 1] if is_number else column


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
    header = column_names(path, ()) if any(map(str.isdecimal, columns)) else []
    columns = [name_of(column, header) for column in columns]
    with _arrow_file(path, columns) as (schema, batches):
        names = _found(columns, schema.names, path)
        found = (row for batch in batches for row in (batch if RECORD in names else batch.select(names)).to_pylist())
        for number, record in enumerate(found, 1):
            yield f"row {number}", _values(_without_nulls(record), names)


@contextmanager
def _arrow_file(path: Path, columns: Sequence[str] = (RECORD,)) -> Iterator[tuple[Any, Any]]:
    """Yield the schema, and batches that have at least these columns. Only one batch is in memory at a time."""
    pyarrow = require("pyarrow", str(path))
    from pyarrow import ipc, parquet

    try:
        with (pyarrow.memory_map if path.suffix.lower() == ".arrow" else pyarrow.OSFile)(str(path)) as source:
            if path.suffix.lower() != ".arrow":
                file = parquet.ParquetFile(source, buffer_size=2**20, pre_buffer=False)
                names = _found(columns, file.schema_arrow.names, path)
                rows = min(ROWS, 1 + BYTES * file.metadata.num_rows // source.size())
                yield file.schema_arrow, file.iter_batches(rows, columns=None if RECORD in names else names)
            elif source.read_at(len(ARROW_FILE), 0) == ARROW_FILE:
                table = ipc.open_file(source).read_all()
                yield table.schema, table.to_batches(ROWS)
            else:
                stream = ipc.open_stream(source)
                yield stream.schema, stream
    except (OSError, pyarrow.ArrowException) as error:
        raise DataError(f"{path} cannot be read: {error}") from error


def class_names(path: Path, column: str) -> list[str]:
    """Return the names that `datasets` has stored in the schema for a column of class indices, if any."""
    if reader_of(path) is not arrow_rows:
        return []
    with _arrow_file(path) as (schema, _):
        about = _parsed((schema.metadata or {}).get(b"huggingface", b"{}"), path)
    (column,) = _found([name_of(column, schema.names)], schema.names, path)
    feature = about.get("info", {}).get("features", {}).get(column)
    names = list(map(str, feature.get("names", []))) if isinstance(feature, dict) else []
    uses = Counter(names)  # ImageNet has a crane that flies, and one that lifts
    return [name if uses[name] == 1 else f"{name} ({index})" for index, name in enumerate(names)]


def holds_files(path: Path, column: str) -> bool:
    """Return whether a column has the bytes of files, alone or in a struct with their paths."""
    if reader_of(path) is not arrow_rows:
        return False
    with _arrow_file(path) as (schema, _):
        return "binary" in str(schema.field(column).type)


def csv_rows(path: Path, columns: Sequence[str], skip: Skip = refuse) -> Rows:
    """Read a CSV or TSV file. `skip` is told of each damaged row."""
    layout = delimited.layout_for(path, [column for column in columns if column != RECORD])
    no_header = " (if the file has no header, add a first line that names the columns, or select them by number)"
    columns = [name_of(column, layout.names) for column in columns]
    names = _found(columns, layout.names, f"{path}, line {layout.top or 1}: the header", no_header)
    for line, row in delimited.rows(path, layout, skip):
        yield f"line {line}", _values(dict(zip(layout.names, row, strict=False)), names)


def json_rows(path: Path, columns: Sequence[str], skip: Skip = refuse) -> Rows:
    """Read JSON Lines, or a JSON array of objects. `skip` is told of each damaged line."""
    for place, record in _objects(path, skip):
        if isinstance(record, list) and all(isinstance(item, dict) for item in record):
            record = {"messages": record}  # a conversation without an object around it
        names = list(record) if isinstance(record, dict) else []
        yield place, _values(record, _found(columns, names, f"{path}, {place}: the object"))


def _objects(path: Path, skip: Skip = refuse) -> Iterator[tuple[str, Any]]:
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
        for number, line in enumerate(text_files.lines(path), 1):
            try:
                if line.strip():
                    yield f"line {number}", _parsed(line, path, number)
            except DataError as problem:
                skip(str(problem))


def _parsed(text: str, path: Path, line: int = 1) -> Any:
    try:
        return json.loads(text)
    except RecursionError:
        raise DataError(f"{path}, line {line + limits.line_of_excess(text) - 1}: {limits.TOO_DEEP}") from None
    except ValueError as error:
        at = line + getattr(error, "lineno", 1) - 1
        raise DataError(f"{path}, line {at}: this is not JSON ({getattr(error, 'msg', error)}): {RECORDS}") from error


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
    if FASTTEXT_LABEL.search(first):
        return fasttext_rows(path, columns)
    if first.startswith(('{"', '[{"')):
        return json_rows(path, columns)
    return csv_rows(path, columns)


READERS: dict[str, Reader] = {
    ".parquet": arrow_rows,
    ".arrow": arrow_rows,
    **{f".{name}{packed}": json_rows for name in JSON_LINES for packed in ("", ".gz", ".zst")},
    **{f".{name}{packed}": csv_rows for name in ("csv", "tsv") for packed in ("", ".gz")},
}


def reader_of(path: Path) -> Reader | None:
    return next((reader for end, reader in READERS.items() if path.name.lower().endswith(end)), None)


def records(path: Path, header: Sequence[str] = ()) -> Iterator[dict[str, Any]]:
    """Yield each row as a dictionary. The header of a CSV file is recognized by the columns in `header`."""
    reader = reader_of(path) or csv_rows
    rows = _objects(path) if reader is json_rows else ((at, row[0]) for at, row in reader(path, [RECORD, *header]))
    for place, record in rows:
        if not isinstance(record, dict):
            raise DataError(f"{path}, {place} is not an object: {RECORDS}")
        yield record


def usable_records(path: Path, column: str, skip: Skip) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the place and the cells of each row of a table with this column. `skip` is told of each damaged row."""
    if reader_of(path) is arrow_rows:
        rows = arrow_rows(path, [RECORD])
    elif reader_of(path) is json_rows:
        rows = json_rows(path, [RECORD], skip)
    else:
        rows = csv_rows(path, [RECORD, column], skip)
    for place, (record, *_) in rows:
        if isinstance(record, dict):
            yield f"{path}, {place}", record
        else:
            skip(f"{path}, {place} is not an object")


def column_names(path: Path, likely: Sequence[str]) -> list[str]:
    """Return the names of a table's columns. In a CSV file, the line with most of the `likely` names is the header."""
    if reader_of(path) is arrow_rows:
        with _arrow_file(path) as (schema, _):
            return schema.names
    if reader_of(path) is json_rows:
        problems: list[str] = []  # single ones are reported when the rows are read
        first = [record for _, record in islice(usable_records(path, RECORD, problems.append), ROWS)]
        if problems and not first:
            raise DataError(problems[0])
        return list(dict.fromkeys(name for record in first for name in record))
    return delimited.layout_for(path, likely).names


def are_shards(names: Sequence[str]) -> bool:
    """Return whether the names of files differ only in a number, which is not that of a version."""
    unnumbered = {SHARD_NUMBER.sub("#", name) for name in names}
    return len(names) < 2 or (len(unnumbered) == 1 and not re.search(r"[^a-z]v#", unnumbered.pop()))


def missing_shards(paths: Sequence[Path]) -> Iterator[str]:
    """Yield a line for each set of numbered files that is incomplete.

    Raises DataError if there are two sets. That happens when a data set is resharded and downloaded again into the same
    folder: the old shards remain, and each set has all the data.
    """
    sets: dict[Path, dict[int, Path]] = defaultdict(dict)
    totals: dict[Path, int] = {}
    for path in paths:
        match = SHARD.match(path.name)
        if match:
            name = path.parent / match["set"]
            number = int(match["number"])
            total = int(match["all"])
            if number in sets[name] or totals.setdefault(name, total) != total:
                raise DataError(
                    f"{path.parent} holds the files of two uploads, each with all the data: remove those of the "
                    f"older one ({min(sets[name].values()).name}, ... or {path.name}, ...)"
                )
            sets[name][number] = path
    for name, shards in sets.items():
        if len(shards) < totals[name]:
            yield f"warning: {len(shards)} of {totals[name]} files exist, and are used: {min(shards.values())}, ..."


def as_text(cell: object) -> str:
    """Return any cell as text, without padding. Bytes that are not UTF-8, as in a binary ID, are written as \\xe9."""
    if isinstance(cell, str):
        return cell.strip()
    if isinstance(cell, dict) and "path" in cell:  # a file, as `datasets` writes it to JSON
        return as_text(cell["path"])
    if isinstance(cell, bytes):
        return cell.decode(errors="backslashreplace")
    return "" if cell is None else str(cell)


def as_bytes(value: object, place: str) -> bytes:
    """Return the text in a table's cell as UTF-8. Raises DataError if it is not text or null."""
    if not isinstance(value, str | bytes | None):
        advice = f": if it is a whole column, {RECORDS}" if isinstance(value, dict | list) else ""
        raise DataError(f"{place}: {repr(value)[:40]} is not text{advice}")
    if not isinstance(value, str):
        return value or b""
    try:
        return value.encode()
    except UnicodeEncodeError:
        # Valid JSON, and common where texts were cut in an emoji. One such row must not stop the run on a large corpus
        if environment_local_rank() == 0:
            _say_once('warning: halves of characters, such as \\ud83d, are read as "?". The first is in %s', place)
        return HALF_CHARACTER.sub("?", value).encode()


def decoded(value: object, place: str) -> str:
    """Return the text in a cell that a model reads or learns. Raises DataError if it is not UTF-8 text or null."""
    content = as_bytes(value, place)
    try:
        return content.decode()
    except UnicodeDecodeError as error:
        raise DataError(f"{place}: {content[:40]!r} is not UTF-8 text: store the column as strings") from error


def check_text(path: Path, column: str) -> None:
    """Raise DataError if a column has bytes that are not UTF-8 text."""
    if holds_files(path, column):
        for place, (cell,) in arrow_rows(path, [column]):
            decoded(cell, f"{path}, {place}")
