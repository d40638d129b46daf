"""Undo what a trial does to the user's files: a trial saves its model to the same path as the real training.

Before a learner first changes a path, it makes an entry in a journal, with a copy of what was there. After the run
`headroom` puts these back. Learners notice changes by Python's audit events, so the script sees an ordinary file
system. Other programs, and compiled code that opens files itself, raise no such events.
"""

import filecmp
import hashlib
import os
import shutil
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NoReturn

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.headroom.spec import TrialSpec

JOURNAL = "files-before-trial"  # in the output folder, next to the folder of a trial's reports
# The files of an entry
PATH = "path"
ORIGINAL = "original"
REMOVE = "remove"
SPECIAL_FILES = ("/dev/", "/proc/", "/sys/")
WRITES = os.O_WRONLY | os.O_RDWR
LARGE = 2**30  # bytes


@contextmanager
def afterwards(output: Path) -> Iterator[None]:
    """Make the folder of a journal, and undo its entries after the block. Raises UserError if one is left over."""
    folder = output / JOURNAL
    left = (file for file in folder.glob(f"[!.]*/{ORIGINAL}") if file.is_file() and file.stat().st_size)
    if any(left):  # not undone now: the user may have written newer files since
        raise UserError(
            f"an earlier run was not undone. Each folder in {folder} has the `{PATH}` of a file that the run changed, "
            f"and its `{ORIGINAL}` if there was one. Copy back what you need, and delete {folder}"
        )
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    (folder / f".{socket.gethostname()}").touch()
    try:
        yield
    finally:
        _undo(folder)


def _undo(folder: Path) -> None:
    entries = {Path(os.fsdecode(file.read_bytes())): file.parent for file in folder.glob(f"[!.]*/{PATH}")}
    try:
        for path in sorted(entries, reverse=True):  # files before their folder
            if (entries[path] / REMOVE).exists() and os.path.lexists(path):
                if not _is_folder(path):
                    path.unlink()
                elif not any(path.iterdir()):
                    path.rmdir()
        for path in sorted(entries):
            original = entries[path] / ORIGINAL
            if _is_folder(original):
                path.mkdir(parents=True, exist_ok=True)
            elif os.path.lexists(original) and not _are_equal(original, path):  # others may hold a lock on it
                path.parent.mkdir(parents=True, exist_ok=True)
                path.unlink(missing_ok=True)
                shutil.move(original, path)
    except OSError as error:
        raise UserError(f"the script's files cannot be restored: {error}. The originals are in {folder}") from error
    shutil.rmtree(folder)


def _is_folder(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


def _are_equal(*files: Path) -> bool:
    if not all(file.is_file() and not file.is_symlink() for file in files):
        return False
    return len({file.stat().st_mtime_ns for file in files}) == 1 and filecmp.cmp(files[0], files[1], shallow=False)


class Journal:
    """Records the files that this learner's process changes from now on.

    Args:
        refuse: Ends the trial, before it changes a file of the user's that `headroom` could not put back.

    Attributes:
        removes_new: Whether new files are removed again. Those from before training are downloads and caches, and stay.
    """

    def __init__(self, spec: TrialSpec, refuse: Callable[[str], NoReturn]) -> None:
        self._spec = spec
        self._refuse = refuse
        self._folder = Path(os.path.realpath(spec.folder)).with_name(JOURNAL)
        self._ignored = (*SPECIAL_FILES, f"{self._folder}/", f"{os.path.realpath(spec.folder)}/")
        self.removes_new = False
        sys.addaudithook(self._audit)

    def _audit(self, event: str, args: tuple[Any, ...]) -> None:
        if event == "os.truncate" or (event == "open" and args[2] & WRITES and not _is_data_set(args[0], args[2])):
            self.before_writing(args[0])
        elif event in ("os.remove", "os.rmdir", "os.mkdir"):
            self._note(_resolved(args[0], args[-1]))
        elif event in ("os.symlink", "os.link"):
            self._note(_resolved(args[1], args[-1]))
        elif event == "os.rename":
            source = _resolved(args[0], args[2])
            target = _resolved(args[1], args[3])
            for path in (source, *(source.rglob("*") if _is_folder(source) else ())):
                self._note(path)
                self._note(target / path.relative_to(source))

    def before_writing(self, file: object) -> None:
        """Note the file behind a name. Open files and their descriptors have been noted when they were opened."""
        if isinstance(file, str | bytes | os.PathLike) and not os.fsdecode(file).startswith(SPECIAL_FILES):
            self._note(Path(os.path.realpath(os.fsdecode(file))))
            self._note(_resolved(file, -1))  # compiled code may replace a link instead of following it

    def _note(self, path: Path) -> None:
        if str(path).startswith(self._ignored) or "__pycache__" in path.parts:
            return
        entry = self._folder / hashlib.sha256(bytes(path)).hexdigest()
        if entry.exists():
            return
        if not self._is_seen_by_headroom(path):
            if path.is_file() and path.stat().st_size and path.stat().st_mtime < self._spec.search_began:
                self._refuse(f"the script would change {path} on {socket.gethostname()}: give it an empty folder")
            return
        draft = self._folder / f".{os.urandom(16).hex()}"  # not by tempfile, which may be the caller, and hold its lock
        draft.mkdir()
        (draft / PATH).write_bytes(bytes(path))
        if _is_folder(path):
            (draft / ORIGINAL).mkdir()
        elif path.is_symlink() or path.is_file():
            with suppress(FileNotFoundError):  # another learner has made the entry, and removed the file
                shutil.copy2(path, draft / ORIGINAL, follow_symlinks=False)
        elif self.removes_new and not path.exists():
            (draft / REMOVE).touch()
        # The first learner to rename wins. None changes the path before that, so its copy is the original
        try:
            draft.rename(entry)
        except OSError:
            if not entry.exists():
                raise
            shutil.rmtree(draft)

    def _is_seen_by_headroom(self, path: Path) -> bool:
        """On other hosts, `headroom` can only be relied on to see the file system that has its output folder."""
        if (self._folder / f".{socket.gethostname()}").exists():
            return True
        existing = next(each for each in (path, *path.parents) if each.exists())
        return self._folder.exists() and existing.stat().st_dev == self._folder.stat().st_dev


def _is_data_set(file: Any, flags: int) -> bool:
    """numpy.memmap opens files with "r+" by default, also to read. Copies of large ones would fill the disk."""
    is_in_place = not flags & (os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    return is_in_place and os.path.isfile(file) and os.path.getsize(file) > LARGE


def _resolved(name: Any, folder_fd: int) -> Path:
    """Return the absolute path of a folder's entry, which may be a link itself."""
    head, tail = os.path.split(os.fsdecode(name).rstrip("/"))
    return Path(os.path.realpath(os.path.join("" if folder_fd < 0 else f"/proc/self/fd/{folder_fd}", head)), tail)
