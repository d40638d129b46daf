"""Tell a script's own code from that of libraries."""

import sys
import traceback
from collections.abc import Container
from pathlib import Path


def is_installed(path: str | Path) -> bool:
    """Return whether the file or folder belongs to an installed package."""
    return not {"site-packages", "dist-packages"}.isdisjoint(Path(path).parts)


def running_lines(libraries: Container[str]) -> list[int]:
    """Return the lines that have led here, innermost first, except those of Python and of these top-level packages."""
    lines = []
    for frame, line in traceback.walk_stack(sys._getframe()):
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package not in sys.stdlib_module_names and package not in libraries:
            lines.append(line)
    return lines
