"""Remember outside a folder what was saved in it, to tell a deleted checkpoint from a lost disk.

The note is an extended attribute of the folder's parent, which outlives the folder but not the disk, and takes no name
from the user. Where there are no such attributes, nothing is known to be deleted.
"""

import hashlib
import json
import logging
import os
from pathlib import Path

log = logging.getLogger(__name__)

ATTRIBUTE = "user.horovod_dpsgd.saved"
NOTES = 32  # the latest ones stay. On ext4, all attributes of a folder share 4 KB


def note_saved(folder: Path, job: str, count: int) -> None:
    """Note that `job` has saved a checkpoint with this count in `folder`, in place of its earlier note."""
    parent = _parent(folder)
    if parent is None:
        return
    key = _key(folder, job)
    others = [note for note in _notes(parent).items() if note[0] != key]
    latest = dict([*others, (key, count)][-NOTES:])
    try:
        os.setxattr(parent, ATTRIBUTE, json.dumps(latest).encode())
    except OSError as error:
        log.debug("cannot note the checkpoint on %s: %s", parent, error)


def last_saved(folder: Path, job: str) -> int:
    """Return the count that `job` has last noted for `folder`, or -1."""
    parent = _parent(folder)
    return _notes(parent).get(_key(folder, job), -1) if parent else -1


def _notes(parent: Path) -> dict[str, int]:
    try:
        return dict(json.loads(os.getxattr(parent, ATTRIBUTE)))
    except OSError as error:
        log.debug("%s has no note of checkpoints: %s", parent, error)
        return {}


def _key(folder: Path, job: str) -> str:
    """Its length is fixed, since the room for attributes is."""
    name = os.path.basename(os.path.realpath(folder))
    return hashlib.sha256(os.fsencode(f"{name}/{job}")).hexdigest()[:16]


def _parent(folder: Path) -> Path | None:
    """Return None if the parent is on another disk, as that of a scratch volume is, or cannot have attributes."""
    path = Path(os.path.realpath(folder))
    return path.parent if hasattr(os, "setxattr") and not os.path.ismount(path) else None
