"""Tell a script's own code from that of libraries."""

import sys
import traceback
from collections.abc import Container, Mapping
from pathlib import Path
from types import CodeType
from typing import Any


def is_installed(path: str | Path) -> bool:
    """Return whether the file or folder belongs to an installed package."""
    return not {"site-packages", "dist-packages"}.isdisjoint(Path(path).parts)


def is_of_library(module: Mapping[str, Any], libraries: Container[str]) -> bool:
    """Return whether the module with these globals is part of Python, or of one of these top-level packages."""
    package = module.get("__name__", "").partition(".")[0]
    return package in sys.stdlib_module_names or package in libraries


def running_lines(libraries: Container[str]) -> list[tuple[CodeType, int]]:
    """Return the functions and lines that have led here, innermost first, except those of Python and `libraries`."""
    stack = traceback.walk_stack(sys._getframe())
    return [(frame.f_code, line) for frame, line in stack if not is_of_library(frame.f_globals, libraries)]
