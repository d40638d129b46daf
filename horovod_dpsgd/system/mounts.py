"""Tell whether a folder is on this host's own disk, or on a file system that other hosts may mount."""

import os
import re
from pathlib import Path

MOUNTS = Path("/proc/self/mounts")
LOCAL_TYPES = {"bcachefs", "btrfs", "exfat", "ext2", "ext3", "ext4", "f2fs", "overlay", "ramfs", "tmpfs", "xfs", "zfs"}


def is_local(path: Path) -> bool:
    """Return whether `path`, which need not exist, is known to be on a disk or in the memory of this host."""
    try:
        lines = MOUNTS.read_bytes().splitlines()
    except OSError:  # not Linux
        return False
    type_of: dict[Path, str] = {}
    for line in lines:
        _, mount_point, kind, *_ = line.split(b" ")
        type_of[_unescaped(mount_point)] = kind.decode()  # a later mount hides an earlier one
    resolved = Path(os.path.realpath(path))
    nearest = next((type_of[folder] for folder in (resolved, *resolved.parents) if folder in type_of), None)
    return nearest in LOCAL_TYPES


def _unescaped(mount_point: bytes) -> Path:
    """Undo the kernel's octal escapes, such as that of a space."""
    return Path(os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda match: bytes([int(match[1], 8)]), mount_point)))
