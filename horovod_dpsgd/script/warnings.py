"""The logger of all warnings about a script."""

import logging

log = logging.getLogger(__name__)


def listed(names: list[str]) -> str:
    """Return the first few names, for a message."""
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")
