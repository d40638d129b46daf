"""Tell whether a file system has extended attributes, without the code that is tested."""

import os
from pathlib import Path


def has_attributes(folder: Path) -> bool:
    try:
        os.setxattr(folder, "user.probe", b"")
    except OSError, AttributeError:  # the second on macOS
        return False
    return True
