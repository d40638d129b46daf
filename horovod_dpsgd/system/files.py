"""Write files atomically and durably: complete or not at all, even if the machine loses power."""

import hashlib
import json
import math
import os
from pathlib import Path
from typing import Any


def write_whole(path: Path, content: str | bytes) -> None:
    """Write a file under a temporary name, sync it to disk, rename it, and sync the folder."""
    partial = path.with_name(f".{path.name}.partial")
    if isinstance(content, str):
        partial.write_text(content, encoding="utf-8")
    else:
        partial.write_bytes(content)
    sync(partial)
    partial.rename(path)
    sync(path.parent)


def write_json(path: Path, values: Any) -> None:
    """Write indented JSON, with null for NaN and infinity."""
    write_whole(path, json.dumps(json_numbers(values), indent=2) + "\n")


def json_numbers(values: Any) -> Any:
    """Replace NaN and infinity, which JSON does not have, by None, also in nested mappings and lists."""
    if isinstance(values, dict):
        return {key: json_numbers(value) for key, value in values.items()}
    if isinstance(values, list):
        return [json_numbers(value) for value in values]
    return None if isinstance(values, float) and not math.isfinite(values) else values


def sync(path: Path) -> None:
    """Wait until a file's content, or a folder's entries, are on disk."""
    handle = os.open(path, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


def sha256(path: Path) -> str:
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while part := file.read(2**20):
            digest.update(part)
    return digest.hexdigest()
