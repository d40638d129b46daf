"""Write results to the terminal, and row by row to JSON and CSV files."""

import csv
import json
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from io import TextIOWrapper
from pathlib import Path
from typing import Any, TextIO

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.system.files import atomic_file, json_numbers
from horovod_dpsgd.system.text_files import spreadsheet_text

FORMATS = (".json", ".jsonl", ".csv")
CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
RUN_FILES = ("result.json", "metrics.jsonl")


def check(path: Path | None, formats: Collection[str] = FORMATS, inputs: Iterable[Path] = ()) -> None:
    """Raise UserError, before any work is done, if this file cannot or must not be written."""
    if path is None:
        return
    if path.suffix.lower() not in formats:
        raise UserError(f"{path}: the suffix must be one of {', '.join(formats)}")
    if path.is_dir() or not path.parent.is_dir():
        raise UserError(f"cannot write {path}: {'it is a folder' if path.is_dir() else 'its folder does not exist'}")
    is_of_run = path.name in RUN_FILES and path.with_name("config.yaml").exists()
    if is_of_run or path.resolve() in (each.resolve() for each in inputs):
        raise UserError(f"{path} would replace {'a file of a run' if is_of_run else 'an input'}: choose another name")


def printable(text: str) -> str:
    """Escape control characters, which a terminal would obey, and what its encoding lacks."""
    encoding = sys.stdout.encoding or "utf-8"
    return CONTROL.sub(lambda match: ascii(match[0])[1:-1], text).encode(encoding, "backslashreplace").decode(encoding)


def write_rows(path: Path, rows: Iterable[Mapping[str, Any]]) -> None:
    """Write a table, a JSON array or JSON lines. The first row has all columns."""
    with _text_file(path) as file:
        if path.suffix.lower() == ".csv":
            _write_table(file, rows)
        elif path.suffix.lower() == ".jsonl":
            file.writelines(f"{_as_json(row)}\n" for row in rows)
        else:
            file.write("[")
            file.writelines(f"{',' if index else ''}\n{_as_json(row)}" for index, row in enumerate(rows))
            file.write("\n]\n")


def write_object(path: Path, values: Mapping[str, Any]) -> None:
    with _text_file(path) as file:
        file.write(f"{_as_json(values)}\n")


def _write_table(file: TextIO, rows: Iterable[Mapping[str, Any]]) -> None:
    writer = None
    for row in rows:
        if writer is None:
            writer = csv.DictWriter(file, list(row))
            writer.writeheader()
        cells = json_numbers(dict(row)).items()
        writer.writerow({key: spreadsheet_text(cell) if isinstance(cell, str) else cell for key, cell in cells})


def _as_json(values: Mapping[str, Any]) -> str:
    return json.dumps(json_numbers(dict(values)), ensure_ascii=False)


@contextmanager
def _text_file(path: Path) -> Iterator[TextIO]:
    """The file appears only when it is complete."""
    try:
        with atomic_file(path) as binary:
            file = TextIOWrapper(binary, "utf-8", "backslashreplace", newline="")  # a file's name may be any bytes
            yield file
            file.detach()
    except OSError as error:
        raise UserError(f"cannot write {path}: {error}") from error
