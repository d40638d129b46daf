"""List the images or recordings below a folder, and find the one that a row of a table means."""

import os
import re
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from functools import cache, cached_property
from pathlib import Path
from typing import NoReturn

from benchmarks.common.loading import side_files, splits, tables
from benchmarks.common.loading.ignored_files import is_ignored
from benchmarks.common.wording import abridged
from horovod_dpsgd.errors import DataError

TABLES = (*tables.READERS, ".xlsx", ".xls", ".ods")  # spreadsheets are not read, but must not go unnoticed
LIST = re.compile(rf"(({'|'.join(splits.SPLITS)}|labels?|metadata|manifest|list|files?)[-_]?)+\.txt", re.IGNORECASE)

Entries = Iterator[os.DirEntry[str]]


class Listing:
    """The files below `root` that have one of `suffixes`. Paths are relative strings, as Path objects are too slow.

    Attributes:
        counts: How many each folder has, by its path with a final slash.
        tables: The tables below `root`.
        lists: The text files that may be tables, such as train.txt.
    """

    def __init__(self, root: Path, suffixes: tuple[str, ...]) -> None:
        self.root = root
        self.suffixes = suffixes
        self.counts: dict[str, int] = defaultdict(int)
        self.tables: list[str] = []
        self.lists: list[str] = []
        self._absolute = f"{root.absolute()}/"
        self._indexes: dict[int, dict[str, str]] = {}
        self._splits_share_names = False
        for folder, name in walk(root, _skip_inaccessible):
            if name.lower().endswith(suffixes):
                self.counts[folder] += 1
            elif name.lower().endswith(TABLES) and not is_ignored(name) and not name.startswith("~$"):  # Excel's lock
                self.tables.append(folder + name)
            elif LIST.fullmatch(name):
                self.lists.append(folder + name)
        self._splits = set(map(splits.of_folder, self.counts))

    def prefix(self, folder: Path) -> str:
        """Return how the paths below a folder begin."""
        return "".join(f"{name}/" for name in folder.relative_to(self.root).parts)

    def sizes(self, parent: Path) -> Counter[str]:
        """Return the number of files below each folder in `parent` that has any, and as "" those in `parent` itself."""
        prefix = self.prefix(parent)
        sizes = Counter[str]()
        for folder, count in self.counts.items():
            if folder.startswith(prefix):
                sizes[folder.removeprefix(prefix).partition("/")[0]] += count
        return sizes

    @cached_property
    def files(self) -> set[str]:
        found = walk(self.root, _skip_inaccessible)
        return {folder + name for folder, name in found if name.lower().endswith(self.suffixes) and name[0] != "."}

    def scope(self, table: Path) -> str:
        """Return the folder in which the files of a table are searched: the nearest one around it that has any."""
        around = (f"{folder}/" for folder in Path(os.path.relpath(table, self.root)).parents)
        return next((folder for folder in around if any(path.startswith(folder) for path in self.counts)), "")

    def locate(self, name: str, table: Path, scope: str, split: str, label: str) -> str | None:
        """Return the file that a row names, or None. Its path is absolute if it is not below `root`.

        The name may lack its suffix and its first folders, or begin with the folders of another machine. The row's
        split and label decide between files of one name. Raises DataError if they do not.
        """
        name = name.replace("\\", "/").removeprefix("./")
        for path in (scope + name, name.removeprefix(self._absolute)):
            if path in self.files:
                return path
        if name.startswith(("/", "../")):
            path = os.path.join(table.parent, name)
            if os.path.isfile(path):
                return os.path.abspath(path).removeprefix(self._absolute)
        found = self._ending_in(name, scope, split, label)
        if found:
            if len(found) > 1:
                raise DataError(f"{table}: {name} could be any of {abridged(sorted(found))}: write its whole path")
            return found[0]
        elsewhere = resolve_path(name, table.parent)
        if elsewhere.is_file():
            return os.path.abspath(elsewhere).removeprefix(self._absolute)
        parts = name.split("/")
        tails = ("/".join(parts[first:]) for first in range(1, len(parts)))
        return next((tail for tail in tails if tail in self.files), None)

    def _ending_in(self, name: str, scope: str, split: str, label: str) -> list[str]:
        paths = self._index(name.count("/") + 1).get(self._key(name))
        found = paths.split("\0") if paths else []
        if scope:
            found = [path for path in found if path.startswith(scope)]
        if self._splits_share_names and not splits.of_folder(scope):  # test/1.jpg must not replace a lost train/1.jpg
            allowed = (split if split and split in self._splits else "train", "")
            found = [path for path in found if split_of(path) in allowed]
        if len(found) > 1:
            for part in (f"/{name}.", f"/{label}/"):
                found = [path for path in found if part in f"/{path}."] or found
        return found

    def _index(self, depth: int) -> dict[str, str]:
        """Return the files by their last `depth` names. Several are joined by NULs: lists would double the memory."""
        if depth not in self._indexes:
            index = self._indexes[depth] = {}
            for path in self.files:
                key = self._key("/".join(path.split("/")[-depth:]))
                others = index.setdefault(key, path)
                if others is not path:
                    index[key] = f"{path}\0{others}"
                    if len({split_of(path), split_of(others.partition("\0")[0])} - {""}) > 1:
                        self._splits_share_names = True
        return self._indexes[depth]

    def free_indexes(self) -> None:
        """Free the memory that `locate` has taken."""
        self._indexes.clear()

    def _key(self, name: str) -> str:
        """Remove the suffix, and what Windows, macOS and spreadsheets lose: case, Unicode form and leading zeros."""
        name = unicodedata.normalize("NFC", name).lower()
        return (name.rpartition(".")[0] if name.endswith(self.suffixes) else name).lstrip("0")


def split_of(file: str) -> str:
    """Return the split whose folder holds a listed file, or ""."""
    return "" if file.startswith("/") else splits.of_folder(file.rpartition("/")[0])


def walk(
    root: Path, on_error: Callable[[OSError], None], order: Callable[[Entries], Entries] = iter, folder: str = ""
) -> Iterator[tuple[str, str]]:
    """Yield the folder, relative to `root` and with a final slash, and the name of each file below `root / folder`.

    os.walk would hold a million names at once, in every rank.
    """
    try:
        with os.scandir(root / folder) as entries:
            for entry in order(entries):
                if not (os.path.isdir(entry) if entry.is_symlink() else entry.is_dir()):  # is_dir raises for a loop
                    yield folder, entry.name
                elif not is_left_out(entry.path):
                    yield from walk(root, on_error, order, f"{folder}{entry.name}/")
    except OSError as error:
        on_error(error)


def raise_unreadable(error: OSError) -> NoReturn:
    raise DataError(f"{error.filename} cannot be read ({error.strerror})") from error


def _skip_inaccessible(error: OSError) -> None:
    if not isinstance(error, PermissionError | FileNotFoundError):  # whoever needs such files reports them
        raise_unreadable(error)


def subfolders(folder: Path) -> list[Path]:
    """Return the folders in a folder, sorted by name. Raises DataError if it cannot be read."""
    try:
        return sorted(Path(entry) for entry in os.scandir(folder) if entry.is_dir() and not is_left_out(entry.path))
    except OSError as error:
        raise_unreadable(error)


def is_left_out(folder: str) -> bool:
    """Return whether a folder has an ignored name, is a run, or is a link back to a folder that it is in.

    Running `ln -s DIR LINK` twice creates such a link in DIR. Its images would be found 40 times.
    """
    if is_ignored(os.path.basename(folder)) or side_files.is_run(folder):
        return True
    return os.path.islink(folder) and any(map(Path(folder).samefile, Path(folder).absolute().parents))


def resolve_path(file: str, folder: Path) -> Path:
    """Return the path of a file that a table in `folder` names.

    It may be relative to that folder, to the working directory, as in Kaldi, or to a folder above, as in corpora whose
    parts share the folder of the recordings.
    """
    plain = file.replace("\\", "/")  # from Windows
    forms = (unicodedata.normalize(form, plain) for form in ("NFC", "NFD"))  # the table's may not be that of the disk
    for form in dict.fromkeys((file, *forms)):
        places = [""] if os.path.isabs(form) else _search_folders(folder, os.getcwd())
        for place in places:
            path = os.path.join(place, form)  # Path objects are slow for a million lines
            if os.path.exists(path):
                return Path(path)
    return folder / file


@cache
def _search_folders(folder: Path, working_directory: str) -> list[str]:
    return [str(folder), "", *map(str, Path(working_directory, folder).parents)]
