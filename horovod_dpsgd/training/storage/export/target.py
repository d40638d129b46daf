"""Put an export in its place, and replace nothing there but what an earlier export of the same run has written.

An export is first made in a hidden folder, so a refusal or a failure leaves the target as it was. A hidden record holds
the run and the SHA-256 of each file. So a file that the user has edited counts as theirs. If the export of another run
is in the way, it is moved to a folder beside the target, since it may be the last copy of that model.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TypedDict

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.system.files import free_name, move_folder, sha256, write_json
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.storage.export.model_folder import copy_file, files_beside, read_json
from horovod_dpsgd.training.storage.export.tokenizer_files import OPTIONAL

RECORD = ".horovod_dpsgd-export.json"
# Files of the user that an export keeps in place of its base's, or that would change how it is read
SETTINGS = ("LICENSE*", "NOTICE*", "*processor_config.json", *OPTIONAL)
NAMED_FILES = 3  # in an error


class Origin(TypedDict):
    """What the record says of an exported file."""

    run: str
    sha256: str


type Record = dict[Path, Origin]


@dataclass(frozen=True)
class Target:
    """The place of an export.

    Attributes:
        path: A folder, or a single file, whose other files go to a folder beside it.
        run: A name that only the exported run has.
        needed: Files that the run reads. They may belong to another run's export at `path`, or be links to it.
    """

    path: Path
    run: str
    needed: tuple[Path, ...] = ()

    @property
    def is_single_file(self) -> bool:
        return not self.path.is_dir() and self.path.suffix[1:2].isalpha()  # adapter-v1.5 is a folder, but not model.h5

    @property
    def folder(self) -> Path:
        """The folder of all files but a single file's weights."""
        return files_beside(self.path) if self.is_single_file else self.path

    @property
    def _root(self) -> Path:
        """The folder to which the names in the record are relative."""
        return self.path.parent if self.is_single_file else self.path

    @property
    def _record(self) -> Path:
        """model.pt and model.safetensors have the same folder, and so the same record."""
        return self._root / (f".{self.path.stem}{RECORD}" if self.is_single_file else RECORD)

    def _read_record(self) -> Record:
        stored = read_json(self._record) if self._record.exists() else None
        origins = stored.get("origins", {}) if isinstance(stored, dict) else {}
        return {Path(name): origin for name, origin in origins.items()}

    def _write_record(self, folder: Path, record: Record) -> None:
        write_json(folder / self._record.name, {"origins": {str(name): origin for name, origin in record.items()}})

    def _part(self, name: Path) -> Path:
        """Return the weights file or the folder to which `name` belongs. An export replaces each as a whole."""
        return self._root / name.parts[0] if self.is_single_file else self.folder

    @contextmanager
    def staged(self) -> Iterator[Path]:
        """Yield a path to export to in place of `path`. After the block, move the result there. Raises UserError.

        The staged folder starts with copies of the user's `SETTINGS` in the target, which may belong to the model.
        """
        try:
            if not self.is_single_file:
                self.path.parent.mkdir(parents=True, exist_ok=True)
            is_new_folder = not (self.is_single_file or self.path.is_dir())
            # The parent of an existing folder may be write-protected, or on another file system
            with TemporaryDirectory(prefix=".export-", dir=self.path.parent if is_new_folder else self._root) as hidden:
                root = Path(hidden, "export")
                if self.is_single_file:
                    root.mkdir()
                own = self._unchanged_files()
                copies = self._copy_users_settings(root, own)
                yield root / self.path.name if self.is_single_file else root
                self._move_here(root, own, copies)
        except OSError as error:
            raise UserError(f"cannot write {self.path}: {error.strerror or error}") from error

    def _unchanged_files(self) -> Record:
        """Return the files that are as an earlier export has left them."""
        record = self._read_record()
        inside = [name for name in record if not name.is_absolute() and ".." not in name.parts]
        return {name: record[name] for name in inside if _has_digest(self._root / name, record[name]["sha256"])}

    def _copy_users_settings(self, root: Path, own: Record) -> dict[Path, str]:
        """Copy them into the staged folder, and return their SHA-256 by name."""
        paths = [path for pattern in SETTINGS for path in self.folder.glob(pattern) if path.is_file()]
        names = {path.relative_to(self._root) for path in paths} - own.keys()
        for name in names:
            copy_file(self._root / name, root / name)
        return {name: sha256(root / name) for name in names}

    def _move_here(self, root: Path, own: Record, copies: dict[Path, str]) -> None:
        unwanted = [name for name in copies if not (root / name).exists()]  # readers would prefer them to the export's
        for name, digest in copies.items():
            if _has_digest(root / name, digest):  # it stays the user's
                (root / name).unlink()
        names = [path.relative_to(root) for path in sorted(root.rglob("*"))]
        digests = {name: sha256(root / name) for name in names if (root / name).is_file()}
        in_the_way = [name for name in names if name not in own and self._would_lose(name, digests.get(name))]
        if in_the_way or unwanted:
            raise UserError(self._refusal(sorted(in_the_way + unwanted)))

        parts = {self._part(name) for name in digests}
        replaced = {name for name in own if self._part(name) in parts}
        other_runs = sorted({own[name]["run"] for name in replaced} - {self.run})
        displaced = [self._displaced(run, own, replaced) for run in other_runs]
        self._check_needed([name for moved in displaced for name in moved if digests.get(name) != own[name]["sha256"]])
        for moved in displaced:
            self._set_aside(moved)
        for name in replaced - digests.keys():
            if own[name]["run"] == self.run:
                (self._root / name).unlink()
        if self.is_single_file and (root / self.folder.name).exists():  # as a whole, so that a private one stays so
            move_folder(root / self.folder.name, self.folder)
        move_folder(root, self._root)
        kept = {name: origin for name, origin in self._read_record().items() if self._part(name) not in parts}
        written = {name: Origin(run=self.run, sha256=digest) for name, digest in digests.items()}
        self._write_record(self._root, kept | written)

    def _check_needed(self, changed: list[Path]) -> None:
        """Raise UserError if the run needs one of the files that would vanish, or have other contents."""
        needed = {place for file in self.needed for place in _places(file)}
        for name in sorted(changed):
            path = self._root / name
            if _place(path) in needed:
                raise UserError(f"this would move {path} aside, which the run still needs: choose another name")

    def _displaced(self, run: str, own: Record, replaced: set[Path]) -> Record:
        """Return the files of another run that must make way for the `replaced` ones.

        If the run has a folder here, all of its files go, since its weights in every format need that folder.
        """
        of_run = {name: origin for name, origin in own.items() if origin["run"] == run}
        has_folder = any(self._part(name) == self.folder for name in of_run)
        return {name: origin for name, origin in of_run.items() if has_folder or name in replaced}

    def _set_aside(self, moved: Record) -> None:
        """Move these files to a new folder, which is as private as their own."""
        target = self.path.resolve()
        place = free_name(target.with_suffix("") if self.is_single_file else target)
        source = self.folder if self.folder.is_dir() else self._root
        place.mkdir(source.stat().st_mode & 0o777 | 0o700)
        for name in moved:
            (place / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.move(self._root / name, place / name)
        self._write_record(place, moved)
        listed = ", ".join(sorted({str(self._part(name)) for name in moved}))
        say(f"the export of another run was in the way, and is now in {place}: {listed}")

    def _would_lose(self, name: Path, digest: str | None) -> bool:
        """Return whether something else has this name. The `digest` of a folder is None."""
        path = self._root / name
        if not os.path.lexists(path):
            return False
        return not path.is_dir() if digest is None else not _has_digest(path, digest)

    def _refusal(self, names: list[Path]) -> str:
        listed = ", ".join(str(self._root / name) for name in names[:NAMED_FILES])
        if len(names) > NAMED_FILES:
            listed += f" and {len(names) - NAMED_FILES} more files"
        return (
            f"this would replace {listed}, which no export has written, or which you have changed since: "
            "choose another name, or move that away"
        )


def _place(path: Path) -> Path:
    """Return the real path of a file. If it is a link, return that of the link itself, since only that is moved."""
    return path.parent.resolve() / path.name


def _places(path: Path) -> set[Path]:
    """Return the `_place` of a file, and of each link on the way to it."""
    places: set[Path] = set()
    while (path := _place(path)) not in places:  # links may form a loop
        places.add(path)
        if path.is_symlink():
            path = path.parent / path.readlink()
    return places


def _has_digest(path: Path, digest: str) -> bool:
    return path.is_file() and sha256(path) == digest
