"""Helpers that word messages about data."""

from collections.abc import Sequence

SHOWN = 5  # names in a message


def abridged(names: Sequence[object], shown: int = SHOWN) -> str:
    """Return the first few names, for a message."""
    others = f" and {len(names) - shown:,} others" if len(names) > shown else ""
    return ", ".join(map(str, names[:shown])) + others


def not_read(what: object, advice: str) -> str:
    """Return the warning about files that are left out. advice: how to have them read."""
    return f"warning: not read: {what}; {advice}"


def say_nothing(_line: str) -> None:
    """Stand in for `say` on the ranks that leave the remarks to another."""
