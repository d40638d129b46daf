"""The limits of size that docs/data.md states. Input beyond them would take very long, or exhaust Python's stack."""

import re
from typing import Any

MAX_CHARACTERS = 5_000_000  # of a conversation, a prompt or a labelled text: more than a million tokens
MAX_MESSAGES = 10_000  # of a conversation
MAX_DEPTH = 200  # of arrays and objects in JSON
SINCE_DATA_VERSION = 3  # the first two do not apply to runs of an earlier one
TOO_DEEP = f"the JSON is nested more than {MAX_DEPTH} levels deep"
STRING_OR_BRACKET = re.compile(r""""[^"\\]*(?:\\.[^"\\]*)*"?|[][{}]""")
STEPS = {"[": 1, "{": 1, "]": -1, "}": -1}


def too_long(characters: int) -> str:
    """Return why a record of this size is refused, or "" if it is not."""
    if characters <= MAX_CHARACTERS:
        return ""
    return f"it has {characters:,} characters, and the limit is {MAX_CHARACTERS:,}"


def is_too_deep(value: Any) -> bool:
    """Return whether parsed JSON exceeds `MAX_DEPTH`."""
    level = [value] if isinstance(value, dict | list) else []
    for _ in range(MAX_DEPTH):
        if not level:
            break
        items = (item for each in level for item in (each.values() if isinstance(each, dict) else each))
        level = [item for item in items if isinstance(item, (dict, list))]
    return bool(level)


def line_of_excess(text: str) -> int:
    """Return the number of the line, from 1, in which JSON text first exceeds `MAX_DEPTH`."""
    depth = 0
    for found in STRING_OR_BRACKET.finditer(text):
        depth += STEPS.get(found[0], 0)
        if depth > MAX_DEPTH:
            return 1 + text.count("\n", 0, found.start())
    return 1
