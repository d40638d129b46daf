"""Import a user's file as Python would: like `python FILE`, or like `python -m PACKAGE.FILE`."""

import ast
import importlib
import os
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from itertools import takewhile
from pathlib import Path
from types import ModuleType

PROGRAMS = Path(__file__).resolve().parents[1]


class Way(Enum):
    """How a file is imported. Runs store the value."""

    PACKAGE = "package"  # the root of its package is searched first
    SCRIPT = "script"  # its own folder is searched first, and that root last
    PLAIN_SCRIPT = "plain script"  # the same, but only imports inside functions search that root

    @property
    def words(self) -> str:
        return "as a script" if self is Way.PLAIN_SCRIPT else "with its package"


@dataclass(frozen=True)
class Placement:
    """Where a file stands among the user's modules.

    Attributes:
        module: Its dotted name, if it imports from its package. Otherwise "", and it is executed like a script.
        roots: The folders in which its imports are searched. The first comes before installed packages.
    """

    file: Path
    module: str
    roots: tuple[Path, ...]
    way: Way

    @classmethod
    def of(cls, file: Path, way: Way) -> Placement:
        """Raises SyntaxError if the file is no Python code."""
        packages = list(takewhile(_is_package, file.parents))
        depth = _package_depth(file, len(packages))
        root = file.parents[depth]
        first = root if way is Way.PACKAGE else file.parent
        roots = dict.fromkeys([first, root, file.parent, *(package.parent for package in packages)])
        module = module_name(file, root) if depth and way is Way.PACKAGE else ""
        return cls(file, module, tuple(roots), way)

    def locate(self, name: str) -> Path | None:
        """Return the source file that one of `imported_names` would come from. Call it before `execute`."""
        absolute = name.lstrip(".")
        dots = len(name) - len(absolute)
        if dots:
            roots = list(self.file.parents[dots - 1 : dots]) if self.module else []
        else:
            roots = [self.roots[0], *(Path(folder).absolute() for folder in sys.path)]
            roots = [root for root in roots if root in self.roots or not _is_of_programs(root)]
            if self.way is not Way.PLAIN_SCRIPT:
                roots += self.roots[1:]
        module = absolute.rpartition(".")[0] or ("__init__" if dots else absolute)
        found = (find_file(each, [root]) for root in roots for each in (absolute, module))
        return next(filter(None, found), None)

    def execute(self) -> ModuleType:
        """Import the file. Raises whatever it raises, and then leaves nothing that another placement would find."""
        path = list(sys.path)
        finders = list(sys.meta_path)
        loaded = set(sys.modules)
        # Python puts the folder of the running program first, where its `models` or `train` would hide the user's
        programs = [folder for folder in path if _is_of_programs(Path(folder))]
        sys.path[:] = [str(self.roots[0]), *(folder for folder in path if folder not in programs)]
        try:
            if self.way is Way.PACKAGE:
                self._search_further(programs)
            elif self.way is Way.SCRIPT:
                sys.meta_path.append(_LastResort([*map(str, self.roots[1:]), *programs]))
            module = self._import()
        except Exception, SystemExit:
            self._unload(sys.modules.keys() - loaded)
            sys.path[:] = path
            sys.meta_path[:] = [each for each in sys.meta_path if each in finders or not isinstance(each, _LastResort)]
            raise
        if self.way is not Way.PACKAGE:
            self._search_further(programs)  # for imports inside functions
        return module

    def withdraw(self, earlier_modules: frozenset[str]) -> None:
        """Undo a successful `execute`, before which these modules were loaded, so that another placement can follow."""
        self._unload(sys.modules.keys() - earlier_modules)
        if str(self.roots[0]) in sys.path:
            sys.path.remove(str(self.roots[0]))

    def _search_further(self, programs: list[str]) -> None:
        sys.path.extend(map(str, self.roots[1:]))
        if programs:
            sys.meta_path.append(_LastResort(programs))

    def _unload(self, names: set[str]) -> None:
        """Forget those of the modules that are the user's. Many installed ones cannot be imported twice."""
        tops = {name for name in names if "." not in name and root_of(name) in self.roots}
        for name in names:
            if name.partition(".")[0] in tops:
                del sys.modules[name]

    def _import(self) -> ModuleType:
        importlib.invalidate_caches()
        if self.module:
            return self._import_from_package()
        # torch.compile and the comparison of the hosts' code look for it in sys.modules. Its own name may be taken
        name = f"horovod_dpsgd_user_{self.file.stem.replace('.', '_')}"
        module = sys.modules[name] = ModuleType(name)
        module.__file__ = str(self.file)
        exec(compile(self.file.read_bytes(), self.file, "exec"), vars(module))
        return module

    def _import_from_package(self) -> ModuleType:
        name = self.module.partition(".")[0]
        package = importlib.import_module(name)
        if str(self.roots[0] / name) not in getattr(package, "__path__", ()):
            raise ImportError(f"the name of its package is taken by {package!r}: rename {name}, or add an __init__.py")
        return importlib.import_module(self.module)


def module_name(file: Path, root: Path) -> str:
    """Return the name by which a file is imported if `root` is on `sys.path`."""
    *packages, name = file.relative_to(root).parts
    stem = name.partition(".")[0]  # a compiled module has several suffixes
    return ".".join(packages if stem == "__init__" else [*packages, stem])


def root_of(name: str) -> Path | None:
    """Return the folder in which Python finds a top-level module, without importing it."""
    try:
        spec = find_spec(name)
    except ValueError:  # it was put into sys.modules by hand
        return None
    if spec is None:
        return None
    place = next(iter(spec.submodule_search_locations or ()), spec.origin if spec.has_location else None)
    return Path(os.path.abspath(place)).parent if place else None


def find_file(name: str, roots: Sequence[Path]) -> Path | None:
    """Return the source file of a module with this dotted name, without importing anything."""
    for root in roots:
        place = root.joinpath(*name.split("."))
        for file in (place / "__init__.py", place.parent / f"{place.name}.py"):
            if file.is_file():
                return file
    return None


def imported_names(file: Path) -> list[str]:
    """Return all dotted names that a file may import, also in functions. Those of relative imports begin with dots."""
    return list(names_imported_in(ast.parse(file.read_bytes(), file)))


def names_imported_in(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        package = "." * node.level + (f"{node.module}." if node.module else "")
        yield from (package + alias.name for alias in node.names)  # these may be modules too
    elif not (isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'"):
        for child in ast.iter_child_nodes(node):
            yield from names_imported_in(child)


def _is_package(folder: Path) -> bool:
    return (folder / "__init__.py").is_file() and "." not in folder.name and not _is_of_programs(folder)


def _package_depth(file: Path, regular_packages: int) -> int:
    """Return how many of the folders around a file its imports treat as packages. These need no __init__.py.

    Args:
        regular_packages: How many of those folders have one.
    """
    names = imported_names(file)
    dots = max((len(name) - len(name.lstrip(".")) for name in names), default=0)
    for depth, folder in enumerate(file.parents[:-1], start=1):
        if depth >= dots and any(_is_import_from(folder, name, file) for name in names):
            return depth
    if not dots:
        return 0
    return min(max(dots, regular_packages), len(file.parents) - 1)


def _is_import_from(folder: Path, name: str, file: Path) -> bool:
    """Return whether an absolute import in `file` means this folder around it."""
    package, _, rest = name.partition(".")
    if package != folder.name or _is_of_programs(folder):
        return False
    if find_file(package, [file.parent]) not in (None, file):  # a neighbor has the same name
        return False
    if package in sys.modules and root_of(package) != folder.parent:  # a library, as `torch` is in models/torch/
        return False
    inner = rest.partition(".")[0]
    if inner and (find_file(inner, [folder]) or find_file(rest, [folder])):
        return True
    elsewhere = root_of(package)
    return _is_package(folder) and (not elsewhere or elsewhere == folder.parent or _is_of_programs(elsewhere))


def _is_of_programs(folder: Path) -> bool:
    return folder.resolve().is_relative_to(PROGRAMS)


class _LastResort(MetaPathFinder):
    """Finds modules that are nowhere else. The end of `sys.path` would not do, since the user may append to it."""

    def __init__(self, folders: list[str]) -> None:
        self._folders = folders

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return PathFinder.find_spec(name, self._folders) if path is None else None
