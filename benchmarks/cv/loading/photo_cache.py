"""Small copies of large photos, so that each photo is decoded only once.

The size is limited because a home folder often has a quota. Without room, a run warns and continues. A cache that
exceeds the quota is emptied, and stays off until its folder is deleted. A changed photo is downscaled again.

At 224 pixels the copy of a JPEG takes about 0.25 MB, and that of a PNG about 2 MB.
"""

import errno
import math
import os
import shutil
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import PIL

from benchmarks.common.cache import cache_folder, key_of
from horovod_dpsgd.errors import DataError

FORMAT = 1  # increase it when the same photo and settings give another copy
CHECKSUM_BYTES = 4
# The smaller of these stays free on the disk, for checkpoints
RESERVE_BYTES = 20 * 2**30
RESERVE_SHARE = 0.1
# The free space of a disk says nothing about a user's quota, and the cache is usually in the home folder
LIMIT_VARIABLE = "DPSGD_PHOTO_CACHE_GB"
DEFAULT_LIMIT_GB = 10
SUBFOLDERS = 256  # by the first two hexadecimal digits of a key
OVER_QUOTA = "over-quota"  # while this file exists, nothing is stored


class PhotoCache:
    """A file for each copy, which begins with a checksum of the copy and of its photo's size and times.

    The checksum exposes both a changed photo and an incomplete file. So processes share the cache without locks.
    Each subfolder may take an equal part of the limit, so that a process can check it by listing a few files. Nothing
    is evicted: epochs read the photos in turn, so a new copy would only replace one that is needed as soon.

    Attributes:
        warnings: Lines for the user, about why copies could not be stored.
    """

    def __init__(self) -> None:
        self.folder = cache_folder("images") / "reduced"
        self.warnings: set[str] = set()
        self._limit_gb = _read_limit()
        self._full_subfolders: set[Path] = set()

    def describe(self) -> str:
        return f"copies of large photos take up to {self._limit_gb:g} GB ({LIMIT_VARIABLE}) in {self.folder}"

    def get(self, photo: Path, settings: object, make: Callable[[], bytes]) -> bytes:
        """Return what `make` returns, which may depend only on the photo and on the repr of `settings`."""
        key = key_of((os.path.abspath(photo), settings))
        stat = photo.stat()
        file = self.folder / key[:2] / key
        state = FORMAT, PIL.__version__, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns  # `cp -p` keeps the mtime
        with suppress(OSError):  # a cache miss
            content = file.read_bytes()
            if content.startswith(_checksum(state, copy := content[CHECKSUM_BYTES:])):
                return copy
        copy = make()
        if self._limit_gb:
            self._store(file, _checksum(state, copy) + copy)
        return copy

    def _store(self, file: Path, content: bytes) -> None:
        """Write the file, or add a warning about why not."""
        marker = self.folder / OVER_QUOTA
        try:
            if marker.exists():
                self._warn("your disk quota was exceeded", f"set XDG_CACHE_HOME, or make room and delete {marker}")
            elif not self._has_room(file, len(content)):
                self._warn(f"it has reached {self._limit_gb:g} GB", f"raise {LIMIT_VARIABLE}, or delete old copies")
            else:
                _write(file, content)
        except OSError as error:
            self._warn(error.strerror or str(error), "set XDG_CACHE_HOME")
            if error.errno == errno.EDQUOT:
                self._give_up_space()

    def _has_room(self, file: Path, size: int) -> bool:
        subfolder = file.parent
        if subfolder in self._full_subfolders:
            return False
        used = sum(other.stat().st_size for other in subfolder.glob("*") if other != file)
        if used + size <= self._limit_gb * 1e9 / SUBFOLDERS:
            return True
        self._full_subfolders.add(subfolder)
        return False

    def _give_up_space(self) -> None:
        """Delete the copies, and keep all processes from making new ones. Checkpoints may need the same quota."""
        shutil.rmtree(self.folder, ignore_errors=True)
        with suppress(OSError):  # other files fill the quota then, and the user has been warned
            self.folder.mkdir(exist_ok=True)
            (self.folder / OVER_QUOTA).touch()

    def _warn(self, reason: str, remedy: str) -> None:
        problem = f"cannot write to {self.folder} ({reason})"
        self.warnings.add(f"{problem}, so large photos are decoded again in every epoch: {remedy}")


def _read_limit() -> float:
    text = os.environ.get(LIMIT_VARIABLE) or str(DEFAULT_LIMIT_GB)
    try:
        limit = float(text)
    except ValueError:
        limit = math.nan
    if not limit >= 0:
        raise DataError(f"{LIMIT_VARIABLE} is a number of gigabytes, such as 50, not {text!r}")
    return limit


def _checksum(state: object, copy: bytes) -> bytes:
    return zlib.crc32(copy, zlib.crc32(repr(state).encode())).to_bytes(CHECKSUM_BYTES, "little")


def _write(file: Path, content: bytes) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    disk = shutil.disk_usage(file.parent)
    if disk.free < min(RESERVE_BYTES, RESERVE_SHARE * disk.total):
        raise OSError("the disk is nearly full")
    file.write_bytes(content)
