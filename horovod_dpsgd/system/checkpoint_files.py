"""Write a state with `torch.save` atomically, and check the file later: the one writer of all checkpoints."""

import errno
import pickle
import shutil
import uuid
import zipfile
import zlib
from pathlib import Path
from typing import Any

import torch

from horovod_dpsgd.system.files import atomic_file


class CheckpointError(RuntimeError):
    """A checkpoint cannot be written."""


def write_state(path: Path, state: Any, must_load: bool = False) -> None:
    """Save a state to a file atomically, or raise CheckpointError.

    Args:
        must_load: Whether to raise it also if `weights_only=True` would refuse the file.
    """
    try:
        # The suffix is unique because several learners may believe that they are first
        with atomic_file(path, suffix=uuid.uuid4().hex, check=peek if must_load else None) as file:
            torch.save(state, file)
    except (OSError, RuntimeError, pickle.PickleError) as error:
        cause = error.__context__ if isinstance(error.__context__, OSError) else error  # torch hides the file's error
        free = f" ({shutil.disk_usage(path.parent).free / 1e6:.0f} MB free there)" if path.parent.is_dir() else ""
        reason = getattr(cause, "strerror", None) or cause  # without the name of the temporary file
        raise CheckpointError(f"cannot write {path}{free}: {reason}") from error


def peek(path: Path) -> Any:
    """Return the state in a file, without reading its tensors."""
    return torch.load(path, map_location="cpu", weights_only=True, mmap=True)


def damage(path: Path, with_tensors: bool = True) -> str | None:
    """Return what is wrong with a file, or None. `torch.save` writes checksums, which `torch.load` ignores.

    Raises OSError if the file cannot be read. That does not show that it is damaged: errors of NFS and Lustre pass.

    Args:
        with_tensors: If False, only what `peek` reads is checked.
    """
    with path.open("rb") as file:
        try:
            archive = zipfile.ZipFile(file)
            for record in filter(lambda record: record.CRC, archive.infolist()):  # set_crc32_options(False) writes 0
                if with_tensors or record.filename.split("/")[1:-1] != ["data"]:
                    with archive.open(record) as content:
                        while content.read(2**20):
                            pass
        except (zipfile.BadZipFile, OSError, EOFError, ValueError, RuntimeError, zlib.error) as error:
            for cause in (error, error.__context__):  # zipfile turns some read errors into BadZipFile
                if isinstance(cause, OSError) and cause.errno not in (None, errno.EINVAL):  # a damaged offset gives it
                    raise cause from None
            return str(error) or repr(error)
    return None
