"""Remember what was saved in a folder, to tell a deleted checkpoint from a lost disk.

The note is an extended attribute of the folder and of those above it. It outlives the files but not the disk, and
takes no name from the user. Where there are no such attributes, nothing is known to be deleted.
"""

import hashlib
import json
import logging
import os
from collections.abc import Iterator
from pathlib import Path

log = logging.getLogger(__name__)

ATTRIBUTE = "user.horovod_dpsgd.saved"
LEVELS = 2  # of folders above it, since checkpoints are often deleted with the rest of a run's output
NOTES = 32  # the latest ones stay. On ext4, all attributes of a folder share 4 KB


def note_saved(folder: Path, job: str, count: int) -> None:
    """Note that `job` has saved a checkpoint with this count in `folder`, in place of its earlier note."""
    for place, key in _places(folder, job):
        others = [note for note in _notes(place).items() if note[0] != key]
        latest = dict([*others, (key, count)][-NOTES:])
        try:
            os.setxattr(place, ATTRIBUTE, json.dumps(latest).encode())
        except OSError as error:
            log.debug("cannot note the checkpoint on %s: %s", place, error)


def last_saved(folder: Path, job: str) -> int:
    """Return the count that `job` has last noted for `folder`, or -1."""
    # The greatest, because a folder that was restored from a backup has an outdated note
    return max((_notes(place).get(key, -1) for place, key in _places(folder, job)), default=-1)


def _notes(place: Path) -> dict[str, int]:
    try:
        return dict(json.loads(os.getxattr(place, ATTRIBUTE)))
    except OSError as error:
        log.debug("%s has no note of checkpoints: %s", place, error)
        return {}


def _places(folder: Path, job: str) -> Iterator[tuple[Path, str]]:
    """Yield the folders that hold the note, each with the note's key, whose length is fixed."""
    if not hasattr(os, "setxattr"):
        return
    path = Path(os.path.realpath(folder))
    for place in (path, *path.parents[:LEVELS]):
        yield place, hashlib.sha256(os.fsencode(path.relative_to(place) / job)).hexdigest()[:16]
        # A scratch volume, and the working directory of a job, can be lost without their parents
        if os.path.ismount(place) or place == Path(os.path.realpath(os.curdir)):
            return
