"""Import a user's file as Python would: like `python FILE` if that works, or else like `python -m PACKAGE.FILE`."""

import ast
import importlib
import os
import re
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from itertools import takewhile
from pathlib import Path
from types import ModuleType

PROGRAMS = Path(__file__).resolve().parents[1]


@dataclass(frozen=True)
class Placement:
    """Where a file stands among the user's modules.

    Attributes:
        module: Its dotted name, if it imports from its package. Otherwise "", and it is executed like a script.
        roots: The folders in which its imports are searched. The first comes before installed packages.
        is_plain_script: Whether the other roots are added only after the file has been executed.
    """

    file: Path
    module: str
    roots: tuple[Path, ...]
    is_plain_script: bool = False

    @classmethod
    def candidates(cls, file: Path, prefers_package: bool) -> list["Placement"]:
        """Return the placements to try, in their order. Raises SyntaxError if the file is no Python code."""
        packages = list(takewhile(_is_package, file.parents))
        depth = _package_depth(file, len(packages))
        root = file.parents[depth]
        roots = tuple(dict.fromkeys([root, file.parent, *(package.parent for package in packages)]))
        in_project = cls(file, module_name(file, root) if depth else "", roots)
        if len(roots) == 1:  # the file is in no package
            return [in_project]
        script = cls(file, "", tuple(dict.fromkeys([file.parent, *roots])), is_plain_script=True)
        if prefers_package or _needs_package(ast.parse(file.read_bytes(), file)):
            return [in_project, script]
        return [script, in_project]

    def execute(self) -> ModuleType:
        """Import the file. Raises whatever it raises, and then leaves nothing that another placement would find."""
        path = list(sys.path)
        finders = list(sys.meta_path)
        loaded = set(sys.modules)
        # Python puts the folder of the running program first, where its `models` or `train` would hide the user's
        programs = [folder for folder in path if _is_of_programs(Path(folder))]
        sys.path[:] = [str(self.roots[0]), *(folder for folder in path if folder not in programs)]
        try:
            if not self.is_plain_script:
                self._search_further(programs)
            module = self._import()
        except (Exception, SystemExit):
            self._unload(sys.modules.keys() - loaded)
            sys.path[:] = path
            sys.meta_path[:] = [each for each in sys.meta_path if each in finders or not isinstance(each, _LastResort)]
            raise
        if self.is_plain_script:
            self._search_further(programs)  # for imports inside functions
        return module

    def withdraw(self, earlier_modules: frozenset[str]) -> None:
        """Undo a successful `execute`, before which these modules were loaded, so that another placement can follow."""
        self._unload(sys.modules.keys() - earlier_modules)
        if str(self.roots[0]) in sys.path:
            sys.path.remove(str(self.roots[0]))

    def lacks_package(self, error: BaseException | None) -> bool:
        """Return whether an error of `execute` only shows that the file is no plain script."""
        if not (self.is_plain_script and isinstance(error, ImportError)):
            return False
        top = (error.name or "").partition(".")[0]  # a relative import has no name
        return not top or any((root / top).is_dir() or find_file(top, [root]) for root in self.roots[1:])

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
    return list(_imports(ast.parse(file.read_bytes(), file)))


def _imports(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        package = "." * node.level + (f"{node.module}." if node.module else "")
        yield from (package + alias.name for alias in node.names)  # these may be modules too
    elif not (isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'"):
        for child in ast.iter_child_nodes(node):
            yield from _imports(child)


def _needs_package(node: ast.AST) -> bool:
    """Return whether code has a relative import without an alternative. One in a function would fail too late."""
    if isinstance(node, ast.ImportFrom):
        return node.level > 0
    if isinstance(node, ast.Try) and node.handlers:
        return False
    if isinstance(node, ast.If) and re.search("__package__|__name__|__spec__|TYPE_CHECKING", ast.unparse(node.test)):
        return False
    return any(map(_needs_package, ast.iter_child_nodes(node)))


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
