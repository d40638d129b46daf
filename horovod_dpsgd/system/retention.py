"""Decide which checkpoints are kept, in every kind of job.

The newest `keep` that were requested stay: by a number of steps or minutes, by a signal, or by the end of the run.
Those of the default clock are temporary: the next checkpoint replaces them, and they displace no requested one.
"""

from collections.abc import Mapping
from pathlib import Path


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
