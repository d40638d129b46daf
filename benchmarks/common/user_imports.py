"""Import a user's file as its author would: as a script, or as a part of its package."""

import ast
import importlib
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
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
    """

    file: Path
    module: str
    roots: tuple[Path, ...]

    @classmethod
    def of(cls, file: Path) -> "Placement":
        """Raises SyntaxError if the file is no Python code."""
        packages = list(takewhile(_is_package, file.parents))
        depth = _package_depth(file, len(packages))
        root = file.parents[depth]
        roots = dict.fromkeys([root, file.parent, *(package.parent for package in packages)])
        return cls(file, module_name(file, root) if depth else "", tuple(roots))

    def execute(self) -> ModuleType:
        """Import the file. Raises whatever it raises."""
        _search_programs_last()
        first, *others = map(str, self.roots)
        sys.path.insert(0, first)
        sys.path.extend(others)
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
    inner = rest.partition(".")[0]
    return _is_package(folder) or bool(inner and (find_file(inner, [folder]) or find_file(rest, [folder])))


def _is_of_programs(folder: Path) -> bool:
    return folder.resolve().is_relative_to(PROGRAMS)


def _search_programs_last() -> None:
    """Python puts the folder of the running program first, where its `models` or `train` would hide the user's."""
    folders = [folder for folder in sys.path if _is_of_programs(Path(folder))]
    if folders:
        sys.path[:] = [folder for folder in sys.path if folder not in folders]
        sys.meta_path.append(_LastResort(folders))


class _LastResort(MetaPathFinder):
    """Finds modules that are nowhere else. The end of `sys.path` would not do, since the user may append to it."""

    def __init__(self, folders: list[str]) -> None:
        self._folders = folders

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return PathFinder.find_spec(name, self._folders) if path is None else None
