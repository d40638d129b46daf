"""Helpers that word messages about data."""

from collections.abc import Sequence

SHOWN = 5  # names in a message


def abridged(names: Sequence[object], shown: int = SHOWN) -> str:
    """Return the first few names, for a message."""
    others = f" and {len(names) - shown:,} others" if len(names) > shown else ""
    return ", ".join(map(str, names[:shown])) + others
