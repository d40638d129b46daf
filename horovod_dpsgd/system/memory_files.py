"""Create files that exist only in memory, with paths by which other processes of this user can open them."""

import ctypes
import os

MFD_CLOEXEC = 1


def create(name: str) -> int:
    """Return the descriptor of a new file. This calls the C library, since conda's Python lacks `os.memfd_create`."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def path_of(descriptor: int) -> str:
    """Return a path to an open file or pipe of this process."""
    return f"/proc/{os.getpid()}/fd/{descriptor}"
