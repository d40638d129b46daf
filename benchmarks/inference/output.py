"""Write results row by row to JSON and CSV files."""

import csv
import json
import os
import re
import tempfile
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from io import TextIOWrapper
from pathlib import Path
from typing import Any, TextIO

from benchmarks.common.loading.listing import walk
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.system.files import atomic_file, json_numbers
from horovod_dpsgd.system.text_files import spreadsheet_text

FORMATS = (".json", ".jsonl", ".csv")
RUN_FILES = ("result.json", "metrics.jsonl")
OF_EVALUATE = re.compile(
    rb'{"run": ".*", "step": |group,(samples,)?loss,|name,reference,hypothesis,normalized_reference,'
    rb"|\x89PNG.*Software\0Matplotlib",
    re.DOTALL,
)


def check(path: Path | None, formats: Collection[str] = FORMATS, inputs: Iterable[Path] = ()) -> None:
    """Raise UserError, before any work is done, if this file cannot or must not be written.

    Args:
        inputs: Files and folders. In the folders, only an earlier output may be replaced.
    """
    if path is None:
        return
    if path.suffix.lower() not in formats:
        raise UserError(f"{path}: the suffix must be one of {', '.join(formats)}")
    if path.is_dir() or not path.parent.is_dir():
        raise UserError(f"cannot write {path}: {'it is a folder' if path.is_dir() else 'its folder does not exist'}")
    is_of_run = path.name in RUN_FILES and path.with_name("config.yaml").exists()
    if is_of_run or (path.exists() and any(_is_input(path, place) for place in inputs)):
        raise UserError(f"{path} would replace {'a file of a run' if is_of_run else 'an input'}: choose another name")


def _is_input(path: Path, place: Path) -> bool:
    if not os.path.isdir(place):  # unlike Path, `os.path` takes a base that cannot be read for one that is gone
        return os.path.exists(place) and path.samefile(place)
    if path.suffix.lower() not in (*FORMATS, ".png") or _is_earlier_output(path):
        return False
    # A link may lead out of the folder. What cannot be listed is not read either
    files = (place / folder / name for folder, name in walk(place, lambda _error: None) if name.endswith(path.suffix))
    return any(file.exists() and path.samefile(file) for file in files)


def _is_earlier_output(path: Path) -> bool:
    from benchmarks.common.loading.columns import holds_predictions  # needs the extra "train"

    with path.open("rb") as file:
        beginning = file.read(4096)
    return not beginning or bool(OF_EVALUATE.match(beginning)) or holds_predictions(path)


def write_rows(path: Path, rows: Iterable[Mapping[str, Any]]) -> None:
    """Write a table, a JSON array or JSON lines."""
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
    """The rows wait in a temporary file, since the last one may still add a column to the header."""
    columns: dict[str, None] = {}
    with tempfile.TemporaryFile("w+") as waiting:
        for row in rows:
            columns |= dict.fromkeys(row)
            print(json.dumps(json_numbers(dict(row))), file=waiting)
        waiting.seek(0)
        writer = csv.writer(file)
        writer.writerow(map(spreadsheet_text, columns))
        for row in map(json.loads, waiting):
            writer.writerow(spreadsheet_text(cell) if isinstance(cell, str) else cell for cell in map(row.get, columns))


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
