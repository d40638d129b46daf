"""Keep the files of finished runs in a folder or a zip file: `reproduce.py --keep`.

A tar.xz would be half as large. But every system opens a zip, one run is read without the others, and git stores little
for a run that is added, since the bytes of the others stay as they are.
"""

import io
import shutil
import zipfile
from collections.abc import Mapping
from pathlib import Path

from filelock import FileLock

from horovod_dpsgd.report import archive
from horovod_dpsgd.system.files import write_whole


def put(folder: Path, files: Mapping[str, Path]) -> None:
    """Copy files into a folder, or into the archive that stands for it.

    An archive is replaced as a whole, so that an interruption leaves the old one. What is on disk beside an archive
    is read first, and so is replaced there. Raises UserError if the archive is damaged.

    Args:
        files: The files, by their path in the folder.
    """
    path = archive.path_of(folder)
    packed = {}
    for name, source in files.items():
        target = folder / name
        if (path.is_file() or path == folder) and not target.parent.is_dir():
            packed[name] = source.read_bytes()
        else:
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, target)
    if packed:
        path.parent.mkdir(parents=True, exist_ok=True)
        with FileLock(path.with_name(f".{path.name}.lock")):
            before = archive.opened(path)
            contents = {name: before.read(name) for name in before.names} if before else {}
            write_whole(path, _zipped(path.stem, contents | packed))


def _zipped(folder: str, files: Mapping[str, bytes]) -> bytes:
    """A zip file of a folder. The same files make the same bytes, in whatever order they were added."""
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as packed:
        for name, data in sorted(files.items()):
            entry = zipfile.ZipInfo(f"{folder}/{name}")
            entry.external_attr = 0o644 << 16  # else unzip makes files that nobody may read
            packed.writestr(entry, data, zipfile.ZIP_DEFLATED, compresslevel=9)
    return buffer.getvalue()
