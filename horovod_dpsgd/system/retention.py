"""Decide which checkpoints are kept, in every kind of job.

The newest `keep` that were requested stay: by a number of steps or minutes, by a signal, or by the end of the run.
Those of the default clock are temporary: the next checkpoint replaces them, and they displace no requested one.
"""

import errno
import logging
import os
from collections.abc import Callable, Mapping
from pathlib import Path

from horovod_dpsgd.system.once import Once

_warn_once = Once(logging.getLogger(__name__).warning)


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
    return [path for path in older if path not in kept]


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
