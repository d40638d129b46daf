"""Read the inputs of `predict`: each prompt, each text file and each row of a table is one."""

import json
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.common import tables
from benchmarks.common.trained_model import Request
from benchmarks.nlp import layouts
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system import text_files


class Input(NamedTuple):
    """source: its place, for the user. text: a conversation is JSON. others: a row's cells beside that in `column`."""

    source: str
    text: str
    column: str
    others: dict[str, Any]


def read(request: Request, columns: Sequence[str]) -> Iterator[Input]:
    """Yield the inputs one at a time. Of a table, the first of the `columns` that it has is read."""
    for number, prompt in enumerate(request.prompts, 1):
        yield Input(f"prompt {number}", os.fsencode(prompt).decode(errors="replace"), "prompt", {})
    for path in map(Path, request.files(tuple(layouts.KINDS))):
        each = None
        try:
            for each in _in_file(path, columns):
                if each.text.strip():
                    yield each
                else:
                    request.skip(f"{each.source} has no text")
        except DataError as problem:
            request.skip(f"the rest of a table cannot be read ({problem})" if each else str(problem))


def _in_file(path: Path, columns: Sequence[str]) -> Iterator[Input]:
    if not (reader := tables.reader_of(path)):
        yield Input(str(path), text_files.read(path).removesuffix("\n"), "prompt", {})
        return
    column = _column(path, reader, columns)
    # JSON has no header to find, and a record that lacks the key should not end the file
    for place, (record, *_) in reader(path, [tables.RECORD] if reader is tables.json_rows else [tables.RECORD, column]):
        cells = {key.strip().lower(): cell for key, cell in record.items()} if isinstance(record, dict) else {}
        cell = cells.pop(column.strip().lower(), None)
        cell = cell if isinstance(cell, str | bytes | None) else json.dumps(cell, ensure_ascii=False, default=str)
        yield Input(f"{path}, {place}", tables.as_bytes(cell, place).decode(errors="replace"), column, cells)


def _column(path: Path, reader: tables.Reader, columns: Sequence[str]) -> str:
    for column in columns:
        with suppress(tables.MissingColumn):
            next(reader(path, [column]), None)
            return column
    raise DataError(f"{path} has no column named {' or '.join(dict.fromkeys(columns))}")
