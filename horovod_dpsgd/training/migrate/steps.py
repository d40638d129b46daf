"""Migrate a mapping in steps, each of which is listed under the format that it leads to.

Formats up to 12 stored no number. Their files take all steps, which therefore leave alone what is there already.
"""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from horovod_dpsgd.formats import FORMAT, check_known

Keys = dict[str, Any]
Steps = Mapping[int, Callable[[Keys], Keys]]


def apply(steps: Steps, keys: Keys, origin: Path | str) -> Keys:
    """Return the keys after all steps beyond their format. Raises DataError if that is newer than today's."""
    found = check_known(keys.get("format", 1), str(origin))
    for number, step in steps.items():
        if found < number:
            keys = step(keys)
    return keys | {"format": FORMAT}


def adding(**defaults: Any) -> Callable[[Keys], Keys]:
    """Return a step that adds these keys where they are missing."""
    return lambda keys: defaults | keys
