"""Read the inputs of `predict`: each prompt, each text file and each row of a table is one."""

import json
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.common import inputs
from benchmarks.common.loading import limits, tables
from benchmarks.common.loading.columns import holds_predictions
from benchmarks.common.trained_model import Request
from benchmarks.nlp.loading import layouts
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system import text_files


class Input(NamedTuple):
    """One input of `predict`.

    Attributes:
        source: Its place, for the user.
        text: The text. A conversation is JSON.
        others: A row's cells beside that in `column`.
    """

    source: str
    text: str
    column: str
    others: dict[str, Any]


def read(request: Request, columns: Sequence[str]) -> Iterator[Input]:
    """Yield the inputs one at a time. Of a table, the first of the `columns` that it has is read."""
    for number, prompt in enumerate(request.prompts, 1):
        try:
            text = os.fsencode(prompt).decode()
        except UnicodeDecodeError as error:
            raise DataError(f"prompt {number} is not UTF-8 text: set the terminal's encoding to UTF-8") from error
        yield Input(f"prompt {number}", text, "prompt", {})
    columns = [request.column] if request.column else sorted(columns, key=str.isdecimal)  # a name is safer
    for each in inputs.read(request, lambda path: _in_file(path, columns, request), holds_predictions):
        limits.warn_if_long(each.source, len(each.text))
        if each.text.strip():
            yield each
        else:
            request.skip(f"{each.source} has no text")


def _in_file(path: Path, columns: Sequence[str], request: Request) -> Iterator[Input]:
    if not layouts.END.search(path.name) and path not in request.paths:
        raise DataError(f"{path} is neither a table nor a .txt file (name it to read it as text)")
    if not (tables.reader_of(path) or request.column):
        yield Input(str(path), text_files.read(path).removesuffix("\n"), "prompt", {})
        return
    column = _column(path, columns)
    for place, cells in tables.usable_records(path, column, request.skip):
        cell = cells.pop(_spelled(column, list(cells)), None)
        cell = cell if isinstance(cell, str | bytes | None) else json.dumps(cell, ensure_ascii=False, default=str)
        try:
            yield Input(place, tables.decoded(cell, place), column, cells)
        except DataError as problem:
            request.skip(str(problem))


def _column(path: Path, columns: Sequence[str]) -> str:
    for column in columns:
        names = tables.column_names(path, [column])
        if _spelled(column, names) in names:
            return tables.name_of(column, names)
    raise DataError(f"{path} has no column named {' or '.join(dict.fromkeys(columns))} (--column selects another)")


def _spelled(column: str, names: Sequence[str]) -> str:
    """Return the column as it is among `names`, which may differ in case and padding."""
    column = tables.name_of(column, names)
    similar = (name for name in names if name.strip().lower() == column.strip().lower())
    return column if column in names else next(similar, column)
