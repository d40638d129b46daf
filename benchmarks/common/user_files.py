"""Find the files that a user's network consists of: its modules, and what it reads beside them."""

import os
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from importlib.metadata import packages_distributions
from importlib.util import resolve_name
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

from benchmarks.common.user_imports import Placement, find_file, imported_names, module_name, root_of

NOT_THE_USERS = ("__main__", "benchmarks", "horovod_dpsgd")
MAX_COPIED_BYTES = 100 * 2**20  # a larger file is only named
OPENED_NATIVELY = (".safetensors", ".h5", ".hdf5", ".onnx", ".jit")  # by compiled code, which raises no audit event
READERS = {"numpy", "torch.serialization", *sys.stdlib_module_names}  # these open a file for their caller
IMPORT_MACHINERY = ("importlib._bootstrap", "importlib.metadata", "linecache")  # what these open are no data
SYSTEM_FOLDERS = ("/proc", "/sys", "/dev", "/etc")
CACHE_VARIABLES = ("XDG_CACHE_HOME", "HF_HOME", "HF_HUB_CACHE", "TORCH_HOME")

_watchers: list[UserFiles] = []


class Module(NamedTuple):
    """The file of a module, and the folder from which it is imported."""

    file: Path
    root: Path


class UserFiles:
    """Collects the files while the user's code runs. Each is read at once, since the user may go on editing it.

    Attributes:
        roots: The folders from which the user's modules are imported, in the order in which Python searches them.
        names: The top-level names of these modules.
        left_out: Files that the code reads, but that are too large to copy, are hidden, or lie elsewhere.
        by_relative_path: Copied files that the code looks for in the current directory.
    """

    def __init__(self, placement: Placement) -> None:
        self.roots: list[Path] = []
        self.names: set[str] = set()
        self.left_out: set[Path] = set()
        self.by_relative_path: set[Path] = set()
        self._placement = placement
        self._foreign = [folder for folder in _foreign_folders() if not placement.file.is_relative_to(folder)]
        self._contents = {placement.file: placement.file.read_bytes()}
        self._opened: dict[Path, bool] = {}  # whether the user's code, and no library, has asked for each file

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Add the modules that the block imports, and the files that it reads."""
        _install_audit_hook()
        _watchers.append(self)
        try:
            yield
        finally:
            _watchers.remove(self)
        self._add_modules()
        self._add_read_files()

    def contents(self) -> dict[Path, bytes]:
        """Return the files by their paths in an export."""
        return {self.exported_path(file): content for file, content in self._contents.items()}

    def exported_path(self, path: Path) -> Path:
        """Return the path from the folder that holds all files, so that they find each other as they do now."""
        return path.relative_to(os.path.commonpath([self._placement.roots[0], *self.roots]))

    def may_be_users(self, folder: Path) -> bool:
        """Return whether a folder is none of the system, of installed packages or of their caches."""
        is_installed = "site-packages" in folder.parts or "dist-packages" in folder.parts
        return not is_installed and not any(folder.is_relative_to(other) for other in self._foreign)

    def note_opened(self, path: Path, caller: FrameType | None) -> None:
        is_by_user = False
        if caller and caller.f_globals.get("__name__", "").partition(".")[0] not in NOT_THE_USERS:
            is_by_user = self.may_be_users(Path(caller.f_code.co_filename).parent)
        self._opened[path] = is_by_user or self._opened.get(path, False)

    def _add(self, file: Path) -> None:
        if file not in self._contents:
            self._contents[file] = file.read_bytes()

    def _add_modules(self) -> None:
        """Add the loaded modules beside the file, and all others that these import now or later, unless installed."""
        placement = self._placement
        loaded = self._loaded_modules()
        pending = [module for members in loaded.values() for module in members if module.root in placement.roots]
        pending += self._imported_by(placement.file, placement.roots[0], loaded)
        seen = set()
        while pending:
            file, root = pending.pop()
            if (file, root) in seen:  # one file may be imported under two names
                continue
            seen.add((file, root))
            self._add(file)
            self.names.add(module_name(file, root).partition(".")[0])
            if root not in self.roots:
                self.roots.append(root)
            pending += self._imported_by(file, root, loaded)
        searched = [Path(os.path.abspath(folder)) for folder in sys.path]
        self.roots.sort(key=[*searched, *self.roots].index)

    def _imported_by(self, file: Path, root: Path, loaded: dict[str, list[Module]]) -> Iterator[Module]:
        """Yield the user's modules that a file imports."""
        for name in _absolute_imports(file, root):
            top = name.partition(".")[0]
            if top in NOT_THE_USERS:
                continue
            members = loaded.get(top, [])
            roots = dict.fromkeys(member.root for member in members)
            known = dict.fromkeys([*self._placement.roots, *self.roots])
            if top not in sys.modules:  # a function imports it, and has not been called yet
                roots = dict.fromkeys(known.keys() & {root_of(top)})
            elif roots and not roots.keys() & known and top in _distributed():
                continue
            yield from members
            for its_root in filter(self.may_be_users, roots):
                yield from (Module(source, its_root) for source in _sources_of(name, its_root))

    def _loaded_modules(self) -> dict[str, list[Module]]:
        """Return the loaded modules that may be the user's, by their top-level name."""
        found: dict[str, list[Module]] = {}
        for name, module in list(sys.modules.items()):
            top = name.partition(".")[0]
            path = getattr(module, "__dict__", {}).get("__file__")  # this wakes no lazy module
            if not isinstance(path, str) or "site-packages" in path or top in NOT_THE_USERS:
                continue
            file = Path(os.path.abspath(path))
            depth = name.count(".") + (file.name == "__init__.py")
            root = file.parents[min(depth, len(file.parents) - 1)]
            if self.may_be_users(root) and module_name(file, root) == name and file.is_file():
                found.setdefault(top, []).append(Module(file, root))
        return found

    def _add_read_files(self) -> None:
        folders = [self._placement.roots[0], *self.roots]
        opened = self._opened | dict.fromkeys(self._opened_natively(), False)
        self._opened = {}
        for given, is_by_user in opened.items():
            file = Path(os.path.abspath(given))
            if not file.is_file() or file.suffix == ".pyc" or not self.may_be_users(file.parent):
                continue
            is_beside = any(_is_visible_in(folder, file) for folder in folders)
            if is_beside and file.stat().st_size <= MAX_COPIED_BYTES:
                self._add(file)
                if not given.is_absolute():
                    self.by_relative_path.add(given)
            elif is_beside or is_by_user:
                self.left_out.add(file)

    def _opened_natively(self) -> Iterator[Path]:
        """Yield the weights that the code names, and those beside a file that it has read, such as a config.json."""
        sources = {file: content for file, content in self._contents.items() if file.suffix == ".py"}
        code = b"".join(sources.values())
        folders_of_code = {file.parent for file in sources}
        folders_of_configs = {path.absolute().parent for path in self._opened if path.name == "config.json"}
        for folder in folders_of_code | folders_of_configs:
            for file in folder.glob("*"):
                if file.suffix in OPENED_NATIVELY and (folder not in folders_of_code or os.fsencode(file.name) in code):
                    yield file


def _is_visible_in(folder: Path, file: Path) -> bool:
    """Hidden files such as .env or .netrc may hold credentials, which must not reach an export."""
    return file.is_relative_to(folder) and not any(part.startswith(".") for part in file.relative_to(folder).parts)


def _absolute_imports(file: Path, root: Path) -> Iterator[str]:
    """Yield the absolute names of a file's imports. What Python cannot import either is left out."""
    try:
        names = imported_names(file) if file.suffix == ".py" else []
    except SyntaxError:  # in a module that has never been imported
        return
    packages = file.relative_to(root).parts[:-1]
    for name in names:
        if len(name) - len(name.lstrip(".")) <= len(packages):
            yield resolve_name(name, ".".join(packages))


def _sources_of(name: str, root: Path) -> Iterator[Path]:
    """Yield the files that importing a dotted name executes: those of its packages, and its own."""
    parts = name.split(".")
    for length in range(1, len(parts) + 1):
        file = find_file(".".join(parts[:length]), [root])
        if file:
            yield file


def _foreign_folders() -> list[str]:
    caches = [os.environ[name] for name in CACHE_VARIABLES if os.environ.get(name)]
    folders = [*SYSTEM_FOLDERS, sysconfig.get_path("stdlib"), "~/.cache", *caches]
    return [os.path.abspath(os.path.expanduser(folder)) for folder in folders]


@cache
def _distributed() -> set[str]:
    """Return the top-level names of installed packages. Those of `pip install -e` or `--target` may lie anywhere."""
    return set(packages_distributions())


@cache
def _install_audit_hook() -> None:
    """Python cannot remove such a hook, so a process has one, which does nothing outside `UserFiles.watching`."""
    sys.addaudithook(_on_audit_event)


def _on_audit_event(event: str, arguments: tuple[Any, ...]) -> None:
    if event != "open" or not _watchers:
        return
    path, _mode, flags = arguments
    if isinstance(path, int) or flags & os.O_ACCMODE != os.O_RDONLY:
        return
    frame: FrameType | None = sys._getframe(1)
    while frame and _is_reader(frame):
        if frame.f_globals["__name__"].startswith(IMPORT_MACHINERY):
            return
        frame = frame.f_back
    _watchers[-1].note_opened(Path(os.fsdecode(path)), frame)


def _is_reader(frame: FrameType) -> bool:
    name = frame.f_globals.get("__name__", "")
    return name in READERS or name.partition(".")[0] in READERS
