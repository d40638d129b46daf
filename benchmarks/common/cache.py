"""A cache for downloaded and prepared data."""

import fcntl
import hashlib
import logging
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from horovod_dpsgd.errors import DataError

log = logging.getLogger(__name__)


def cache_folder(kind: str) -> Path:
    """Return `$XDG_CACHE_HOME/horovod_dpsgd/KIND`, by default below `~/.cache`."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "horovod_dpsgd" / kind


def fingerprint(paths: Iterable[Path]) -> list[tuple[str, int, int]]:
    """Return path, size and modification time of each file: they change when the files do."""
    return [(str(path.resolve()), (stat := path.stat()).st_size, stat.st_mtime_ns) for path in paths]


def key_of(state: object) -> str:
    """Return a short hash of the repr of `state`, for the name of a folder in the cache."""
    return hashlib.sha256(repr(state).encode()).hexdigest()[:16]


def load_or_create[Found](
    folder: Path, find: Callable[[], Found | None], make: Callable[[], None], writing: str
) -> Found:
    """Return what `find` loads from a cache folder. On a cache miss (None), call `make` first.

    If several processes call this together, one runs `make` and the others wait. Raises DataError as `locked` does,
    and if `find` returns None after `make`.
    """
    data = find()
    if data is not None:
        return data
    with locked(folder, writing):
        data = find()
        if data is None:  # another process may have made it in the meantime
            make()
            data = find()
    if data is None:
        raise DataError(f"{folder} does not hold what was just written to it: is the disk full?")
    return data


@contextmanager
def locked(folder: Path, writing: str = "to the cache") -> Iterator[None]:
    """Lock a folder during the block, and wait until no other process has locked it.

    The folder is created if it does not exist. On a file system without locks a warning is logged, and nothing is
    locked. Raises DataError for an OSError, also for one in the block.

    Args:
        writing: What is written, for the message.
    """
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with (folder / ".lock").open("w") as lock:
            try:
                # Not filelock: it calls flock, which on GPFS excludes only the processes of one host
                fcntl.lockf(lock, fcntl.LOCK_EX)
            except OSError as error:
                message = "%s cannot be locked (%s): with learners on several hosts, set XDG_CACHE_HOME to a local disk"
                log.warning(message, folder, error.strerror)
            yield  # closing the file releases the lock
    except OSError as error:
        raise DataError(f"cannot write {writing} {folder} ({error.strerror}); set XDG_CACHE_HOME") from error
