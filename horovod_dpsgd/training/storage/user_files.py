"""Protect the files that a user keeps in a run folder. They may have any name, and are never overwritten or deleted."""

import os
from pathlib import Path

from horovod_dpsgd.system.files import free_name
from horovod_dpsgd.terminal.progress import say

RECORDS = ".horovod_dpsgd"  # in a run folder. New kinds of files go there, so that they take no name from the user


def set_aside(path: Path) -> Path | None:
    """Rename a file that the run has not written, because the run needs its name. Return the new path, if any."""
    if not os.path.lexists(path):
        return None
    free = free_name(path)
    path.rename(free)
    say(f"warning: the run needs the name {path}, so the file that had it is now {free.name}")
    return free
