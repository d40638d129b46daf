"""Read run folders from zip files: where there is DIR.zip, DIR/NAME/result.json may be a file in it.

`zip -r DIR.zip DIR` packs such a folder, and `unzip DIR.zip` unpacks it. Runs are read from either.
"""

import zipfile
import zlib
from functools import lru_cache
from pathlib import Path

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.system import text_files

SUFFIX = ".zip"


class Archive:
    """A zip file: the files of one folder, by their path in it."""

    def __init__(self, path: Path) -> None:
        """Raises UserError if it is no zip file."""
        self.path = path
        try:
            self._packed = zipfile.ZipFile(path)
        except (OSError, zipfile.BadZipFile) as error:
            raise UserError(f"{path} cannot be read: {error}") from error
        files = [
            name for name in self._packed.namelist() if not name.endswith("/") and not name.startswith("__MACOSX/")
        ]
        # If all files are in one top-level folder, strip its name, since the archive may have been renamed. Otherwise
        # the names are the paths in the archive.
        is_folder = len({name.partition("/")[0] for name in files}) == 1 and "/" in files[0]
        self.names = {name.partition("/")[2] if is_folder else name: name for name in files}

    def read(self, name: str) -> bytes:
        """Raises UserError if the file is damaged, encrypted, or compressed in a way that Python does not know."""
        try:
            return self._packed.read(self.names[name])
        except (zipfile.BadZipFile, zlib.error) as error:
            raise UserError(f"{self.path} is damaged at {name}: {error}") from error
        except RuntimeError as error:
            raise UserError(f"{self.path} must be unpacked first: {error}") from error


def has(path: Path) -> bool:
    """Whether there is such a file, on disk or in an archive."""
    return path.is_file() or _find(path) is not None


def read(path: Path) -> bytes:
    """Return what is in a file, on disk or in an archive. Raises UserError if it cannot be read."""
    if not path.is_file() and (member := _find(path)):
        archive, name = member
        return archive.read(name)
    try:
        return path.read_bytes()
    except OSError as error:
        raise UserError(f"{path} cannot be read: {error.strerror}") from error


def text(path: Path) -> str:
    """Return the text of a file, on disk or in an archive, as `text_files.read` does."""
    return text_files.read(path) if path.is_file() else "".join(text_files.decoded(path, [read(path)]))


def folders(place: Path, file: str) -> list[Path]:
    """Return the folders in an archive that hold a file of this name.

    Args:
        place: The archive, the folder that it replaces, a folder in it, or a pattern such as DIR/*, which a shell does
            not expand if DIR exists only as an archive.
    """
    for folder in (place, *place.parents):
        archive = opened(path_of(folder))
        if archive:
            paths = [(folder / name).parent for name in archive.names if Path(name).name == file]
            return [path for path in paths if path.is_relative_to(place) or path.match(str(place))]
    return []


def path_of(folder: Path) -> Path:
    """Return where the archive of a folder would be."""
    return folder if folder.suffix == SUFFIX else folder.parent / f"{folder.name}{SUFFIX}"


def _find(path: Path) -> tuple[Archive, str] | None:
    """The archive that holds a file, and the file's name there."""
    for folder in path.parents:
        archive = opened(path_of(folder))
        name = path.relative_to(folder).as_posix()
        if archive is not None and name in archive.names:
            return archive, name
    return None


def opened(path: Path) -> Archive | None:
    """The archive, if there is one; an empty file is one that is about to be written."""
    if not path.is_file():
        return None
    state = path.stat()
    return _opened_once(path, state.st_ino, state.st_mtime_ns) if state.st_size else None


@lru_cache(maxsize=8)
def _opened_once(path: Path, _inode: int, _changed: int) -> Archive:
    return Archive(path)
