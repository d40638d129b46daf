"""Small copies of large photos, so that each photo is decoded only once."""

import os
import shutil
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import PIL

from benchmarks.common.cache import cache_folder, key_of

FORMAT = 1  # increase it when the same photo and settings give another copy
CHECKSUM_BYTES = 4
# The smaller of these stays free on the disk, for checkpoints
RESERVE_BYTES = 20 * 2**30
RESERVE_SHARE = 0.1


class PhotoCache:
    """A file for each copy, which begins with a checksum of the copy and of its photo's size and times.

    The checksum exposes both a changed photo and an incomplete file. So processes share the cache without locks.

    Attributes:
        warnings: Lines for the user, about why copies could not be stored.
    """

    def __init__(self) -> None:
        self.folder = cache_folder("images") / "reduced"
        self.warnings: set[str] = set()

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
        try:
            _store(file, _checksum(state, copy) + copy)
        except OSError as error:
            problem = f"cannot write to {self.folder} ({error.strerror or error})"
            self.warnings.add(f"{problem}, so large photos are decoded again in every epoch: set XDG_CACHE_HOME")
        return copy


def _checksum(state: object, copy: bytes) -> bytes:
    return zlib.crc32(copy, zlib.crc32(repr(state).encode())).to_bytes(CHECKSUM_BYTES, "little")


def _store(file: Path, content: bytes) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    disk = shutil.disk_usage(file.parent)
    if disk.free < min(RESERVE_BYTES, RESERVE_SHARE * disk.total):
        raise OSError("the disk is nearly full")
    file.write_bytes(content)
