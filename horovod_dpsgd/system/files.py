"""Write files atomically and durably: complete or not at all, even if the machine loses power."""

import errno
import hashlib
import json
import math
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO

CANNOT_SYNC = (errno.EINVAL, errno.EBADF, errno.ENOTSUP, errno.ENOSYS)  # from fsync of a folder on some network shares


@contextmanager
def atomic_file(path: Path, suffix: str = "partial") -> Iterator[BinaryIO]:
    """Yield a hidden file to write. After the block it is synced to disk, and renamed to `path`."""
    partial = path.with_name(f".{path.name}.{suffix}")
    try:
        with partial.open("wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())  # of this descriptor: NFS may report a failed write to no other
        partial.rename(path)
    except BaseException:
        with suppress(OSError):
            partial.unlink()
        raise
    sync(path.parent)


def write_whole(path: Path, content: str | bytes) -> None:
    with atomic_file(path) as file:
        file.write(content.encode() if isinstance(content, str) else content)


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
    except OSError as error:
        if error.errno not in CANNOT_SYNC or not path.is_dir():
            raise
    finally:
        os.close(handle)


def sha256(path: Path) -> str:
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while part := file.read(2**20):
            digest.update(part)
    return digest.hexdigest()
