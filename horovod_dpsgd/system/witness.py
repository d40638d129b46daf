"""Remember outside a folder what was saved in it, to tell a deleted checkpoint from a lost disk.

The note is an extended attribute of the folder's parent, which outlives the folder but not the disk, and takes no name
from the user. Where there are no such attributes, nothing is known to be deleted.
"""

import json
import logging
import os
from pathlib import Path

log = logging.getLogger(__name__)

ATTRIBUTE = "user.horovod_dpsgd.saved"
JOBS = 16  # the latest ones. On ext4, all attributes of a folder share 4 KB


def note_saved(folder: Path, job: str, count: int) -> None:
    """Note that `job` has saved a checkpoint with this count, in place of its earlier one."""
    parent = _parent(folder)
    if parent is None:
        return
    others = [(name, its_count) for name, its_count in saved_in(folder).items() if name != job]
    latest = dict([*others, (job, count)][-JOBS:])
    try:
        os.setxattr(parent, ATTRIBUTE, json.dumps(latest).encode())
    except OSError as error:
        log.debug("cannot note the checkpoint on %s: %s", parent, error)


def saved_in(folder: Path) -> dict[str, int]:
    """Return the count of the last checkpoint that each job has saved in this folder, or in one beside it."""
    parent = _parent(folder)
    try:
        return dict(json.loads(os.getxattr(parent, ATTRIBUTE))) if parent else {}
    except OSError as error:
        log.debug("%s has no note of checkpoints: %s", parent, error)
        return {}


def _parent(folder: Path) -> Path | None:
    """Return None if the parent is on another disk, as that of a scratch volume is, or cannot have attributes."""
    path = Path(os.path.realpath(folder))
    return path.parent if hasattr(os, "setxattr") and not os.path.ismount(path) else None
