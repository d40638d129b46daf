"""Unpack the images or recordings inside a Parquet or Arrow file into the cache, to be read in any order."""

import json
import os
import re
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path, PureWindowsPath
from typing import Any

from benchmarks.common.cache import cache_folder, fingerprint, key_of, load_or_create
from benchmarks.common.loading import tables
from horovod_dpsgd.system.files import atomic_file
from horovod_dpsgd.terminal.progress import bar

UNPACKED = re.compile(r"^.*/horovod_dpsgd/unpacked/\w+/")
MAX_NAME = 255  # bytes in a file's name


def records(table: Path, file_column: str, others: Sequence[str]) -> Iterator[dict[str, Any]]:
    """Yield these columns as `tables.records` does, with the path of an unpacked file in place of its bytes.

    The rows are saved last, so a table whose unpacking was interrupted is unpacked again. So is one with lost files.
    """
    folder = cache_folder("unpacked").absolute() / key_of((fingerprint([table]), file_column))
    saved = folder / f".rows-{key_of((str(folder), others))}.jsonl"

    def find() -> Path | None:
        if not saved.exists():
            return None
        files = (str(record[file_column]) for record in tables.records(saved))
        return saved if all(os.path.exists(file) for file in files if file.startswith(str(folder))) else None

    def unpack() -> None:
        taken: set[str] = set()
        with atomic_file(saved, uuid.uuid4().hex) as rows, bar(f"unpacking {table}", unit="file", leave=False) as shown:
            for number, record in enumerate(tables.records(table)):
                cell = record.get(file_column)
                content, file = (cell.get("bytes"), cell.get("path")) if isinstance(cell, dict) else (cell, None)
                if content is not None:
                    name = _file_name(file) or f"{table.stem}-{number:08}"
                    file = folder / f".{number}" / name if name.lower() in taken else folder / name
                    taken.add(name.lower())
                    file.parent.mkdir(exist_ok=True)
                    if not file.exists() or file.stat().st_size != len(content):  # another run may be reading it
                        file.write_bytes(content)
                row = {column: record.get(column) for column in others} | {file_column: file}
                rows.write(f"{json.dumps(row, default=tables.as_text)}\n".encode())
                shown.update()

    return tables.records(load_or_create(folder, find, unpack, "unpacked files to the cache"))


def original_name(file: str) -> str:
    """Return the name of an unpacked file without its folder, which differs between hosts. Other paths stay as is."""
    return UNPACKED.sub("", file)


def _file_name(path: str | None) -> str:
    """Return the last name of a path, which cannot lead out of the cache. Return "" if no file can have that name."""
    name = PureWindowsPath(path or "").name.lstrip(".")
    return name if name.isprintable() and len(name.encode()) <= MAX_NAME else ""
