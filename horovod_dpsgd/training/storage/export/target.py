"""Put an export in its place, and replace nothing there but what an earlier export of the same run has written.

An export is first made in a hidden folder, so a refusal or a failure leaves the target as it was. A hidden record holds
the run's name and the SHA-256 of each file. So a file that the user has edited counts as theirs. The export of
another run is moved to a folder beside the target, since it may be the last copy of that model.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.system.files import free_name, move_folder, sha256, write_json
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.storage.export.model_folder import copy_file, files_beside, read_json
from horovod_dpsgd.training.storage.export.tokenizer_files import OPTIONAL

RECORD = ".horovod_dpsgd-export.json"
# Files of the user that an export keeps in place of its base's, or that would change how it is read
SETTINGS = ("LICENSE*", "NOTICE*", "*processor_config.json", *OPTIONAL)
NAMED_FILES = 3  # in an error


@dataclass(frozen=True)
class Target:
    """The place of an export.

    Attributes:
        path: A folder, or a single file, whose other files go to a folder beside it.
        run: A name that only the exported run has.
    """

    path: Path
    run: str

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
        """model.pt and model.safetensors share their folder if they have one, and then their record too."""
        if not self.is_single_file:
            return self._root / RECORD
        own = self._root / f".{self.path.name}{RECORD}"
        shared = self._root / f".{self.folder.name}{RECORD}"
        has_folder = self.folder.exists() or shared.exists()
        return shared if has_folder and not own.exists() else own

    def _read_record(self) -> dict[str, Any]:
        record = read_json(self._record) if self._record.exists() else None
        return record if isinstance(record, dict) else {}

    def holds_own_export(self) -> bool:
        """Return whether the earlier export here, if there is one, is of this run."""
        return self._read_record().get("run") == self.run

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

    def _unchanged_files(self) -> set[Path]:
        """Return the names of the files that are as an earlier export has left them."""
        recorded = {Path(name): digest for name, digest in self._read_record().get("files", {}).items()}
        inside = [name for name in recorded if not name.is_absolute() and ".." not in name.parts]
        return {name for name in inside if _has_digest(self._root / name, recorded[name])}

    def _copy_users_settings(self, root: Path, own: set[Path]) -> dict[Path, str]:
        """Copy them into the staged folder, and return their SHA-256 by name."""
        paths = [path for pattern in SETTINGS for path in self.folder.glob(pattern) if path.is_file()]
        names = {path.relative_to(self._root) for path in paths} - own
        for name in names:
            copy_file(self._root / name, root / name)
        return {name: sha256(root / name) for name in names}

    def _move_here(self, root: Path, own: set[Path], copies: dict[Path, str]) -> None:
        unwanted = [name for name in copies if not (root / name).exists()]  # readers would prefer them to the export's
        for name, digest in copies.items():
            if _has_digest(root / name, digest):  # it stays the user's
                (root / name).unlink()
        names = [path.relative_to(root) for path in sorted(root.rglob("*"))]
        digests = {name: sha256(root / name) for name in names if (root / name).is_file()}
        in_the_way = [name for name in names if name not in own and self._would_lose(name, digests.get(name))]
        if in_the_way or unwanted:
            raise UserError(self._refusal(sorted(in_the_way + unwanted)))

        if self.holds_own_export():
            for name in own - digests.keys():
                if self.is_single_file and name.parent == Path():  # the weights in another format
                    digests[name] = sha256(self._root / name)
                else:
                    (self._root / name).unlink()
        elif own:
            self._set_aside(own)
        if self.is_single_file and (root / self.folder.name).exists():  # as a whole, so that a private one stays so
            move_folder(root / self.folder.name, self.folder)
        move_folder(root, self._root)
        write_json(self._record, {"run": self.run, "files": {str(name): digest for name, digest in digests.items()}})

    def _set_aside(self, names: set[Path]) -> None:
        """Move an export to a new folder, which is as private as its own."""
        target = self.path.resolve()
        place = free_name(target.with_suffix("") if self.is_single_file else target)
        source = self.folder if self.folder.is_dir() else self._root
        replaced = self.path if self.path.exists() else self.folder
        place.mkdir(source.stat().st_mode & 0o777 | 0o700)
        for name in (*names, self._record.relative_to(self._root)):
            (place / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.move(self._root / name, place / name)
        say(f"{replaced} was the export of another run, which is now in {place}")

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


def _has_digest(path: Path, digest: str) -> bool:
    return path.is_file() and sha256(path) == digest
