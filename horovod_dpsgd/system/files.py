"""Write files atomically and durably: complete or not at all, even if the machine loses power."""

import errno
import hashlib
import json
import math
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any, BinaryIO

CANNOT_SYNC = (errno.EINVAL, errno.EBADF, errno.ENOTSUP, errno.ENOSYS)  # from fsync of a folder on some network shares
CANNOT_RENAME = (errno.EMFILE, errno.ENOTSUP, errno.ENOSYS, errno.EPERM, errno.EXDEV)  # a folder in a mounted bucket


@contextmanager
def atomic_file(path: Path, suffix: str = "partial", check: Callable[[Path], Any] | None = None) -> Iterator[BinaryIO]:
    """Yield a hidden file to write. After the block it is synced to disk, passed to `check`, and renamed to `path`."""
    partial = path.with_name(f".{path.name}.{suffix}")
    try:
        with partial.open("wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())  # of this descriptor: NFS may report a failed write to no other
        if check:  # only now, since a mounted bucket may not open a file that is being written
            check(partial)
        partial.rename(path)
    except BaseException:
        with suppress(OSError):
            partial.unlink()
        raise
    sync(path.parent)


def move_folder(source: Path, target: Path) -> Path:
    """Rename a folder, and return `target`. If that exists, or folders cannot be renamed, move each file instead."""
    if not target.exists():
        try:
            source.rename(target)
        except OSError as error:
            if error.errno in CANNOT_RENAME:
                for folder in (source, target):
                    _marker(folder).touch()
                    sync(folder.parent)
            elif not target.is_dir():  # else another process has just created it
                raise
    if source.exists():
        for path in [source, *sorted(source.rglob("*"))]:
            moved = target / path.relative_to(source)
            if path.is_dir():
                moved.mkdir(exist_ok=True)
            else:
                path.replace(moved)
        sync(target)
        shutil.rmtree(source)
    for folder in filter(is_half_moved, (target, source)):
        _marker(folder).unlink(missing_ok=True)
    return target


def is_half_moved(folder: Path) -> bool:
    """Return whether files may be missing because `move_folder` is at work, or was interrupted."""
    return _marker(folder).exists()


def _marker(folder: Path) -> Path:
    return folder.parent / f".{folder.name}.incomplete"  # outside the folder, so that it can be created first


def free_name(path: Path) -> Path:
    """Return a name such as best-earlier-1.pt, for a file that must make way."""
    names = (path.with_name(f"{path.stem}-earlier-{number}{path.suffix}") for number in count(1))
    return next(name for name in names if not os.path.lexists(name))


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
