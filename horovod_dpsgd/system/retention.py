"""Decide which checkpoints are kept, in every kind of job.

The newest `keep` that were requested stay: by a number of steps or minutes, by a signal, or by the end of the run.
Those of the default clock are temporary: the next checkpoint replaces them, and they displace no requested one.
Those from which the user goes back to an earlier step are never deleted, but set aside.
"""

import errno
import logging
import os
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path

from horovod_dpsgd.system.files import move_folder, sync
from horovod_dpsgd.system.once import Once

log = logging.getLogger(__name__)
_warn_once = Once(log.warning)


def surplus(older: Mapping[Path, bool], keep: int, is_temporary: bool) -> list[Path]:
    """Return the checkpoints that a new one replaces.

    Args:
        older: For each older checkpoint, the newest first, whether it is temporary.
        keep: How many checkpoints to keep, or 0 for all.
        is_temporary: Whether the new one is temporary.
    """
    kept = [path for path, was_temporary in older.items() if not was_temporary]
    if keep:
        kept = kept[: keep if is_temporary else keep - 1]
    if is_temporary and not kept and keep != 1:
        kept = list(older)[:1]  # in case the new one gets damaged
    spared = set(kept)
    return [path for path in older if path not in spared]


def delete(path: Path, remove: Callable[[Path], object] = Path.unlink) -> None:
    """Delete an old checkpoint by `remove`. If that fails, only warn: the next one can be saved all the same."""
    try:
        # `remove` may begin by renaming a folder, which would hide one that it then cannot empty
        if path.is_dir() and (path.is_symlink() or not os.access(path, os.W_OK)):
            raise PermissionError(errno.EACCES, "it is a symbolic link, or is write-protected")
        remove(path)
    except FileNotFoundError:  # another learner has deleted it
        return
    except OSError as error:
        _warn_once("warning: the old checkpoint %s is not deleted: %s", path, error.strerror or error, subject=path)


def set_aside(checkpoints: Sequence[Path], reason: str) -> Path:
    """Move some of a folder's checkpoints to where no start finds them, and return that place. Raises OSError."""
    folder = checkpoints[0].parent
    remaining = [path for path in checkpoints if path.exists()]  # learners that share the folder may do this at once
    places = (folder / f"abandoned-{number}" for number in count(1))
    place = next(each for each in places if not any((each / path.name).exists() for path in remaining))
    for path in remaining:
        place.mkdir(exist_ok=True)
        move = move_folder if path.is_dir() else Path.rename
        with suppress(FileNotFoundError):
            move(path, place / path.name)
    sync(folder)
    if remaining:
        log.warning("%d checkpoint(s) on %s are now in %s: %s", len(remaining), socket.gethostname(), place, reason)
    return place
