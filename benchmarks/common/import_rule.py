"""Choose how a user's file is imported, without executing it.

The rule: a file that needs its package is a module of that package, as with `python -m PACKAGE.FILE`. Any other file
is a script. It needs its package if it, or a module beside it that it uses, imports something that only the package or
its root provides. An optional import counts, but not one for which the same statement names a plain alternative:

    try:
        from .blocks import Block
    except ImportError:
        from blocks import Block

If a name stands for one module beside the file and for another in the root, a file stays a script if it can run as
one: if it or such a module sets up `sys.path`, or if only functions import from the package.
"""

import ast
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from benchmarks.common.user_imports import Placement, Way, find_file, names_imported_in


class Import(NamedTuple):
    """A dotted name that a file imports. That of a relative import begins with dots."""

    name: str
    is_optional: bool
    is_in_function: bool = False

    @property
    def top(self) -> str:
        return self.name.partition(".")[0]


class Choice(NamedTuple):
    """How to import a file.

    Attributes:
        placements: The one that the rule chooses, and any other to try if that fails.
        differences: The modules by which these would give different networks, in words.
    """

    placements: list[Placement]
    differences: list[str]


def choose(file: Path, stored: Way | None = None) -> Choice:
    """Apply the rule, unless a run has `stored` its way. Raises SyntaxError if the file is no Python code."""
    project = Placement.of(file, Way.PACKAGE)
    plain = Placement.of(file, Way.PLAIN_SCRIPT)
    if not project.module and stored is not Way.PACKAGE:
        project = Placement.of(file, Way.SCRIPT)
    if len(project.roots) == 1:  # the file is in no package
        return Choice([project], [])
    if stored:
        return Choice([plain, project] if stored is Way.PLAIN_SCRIPT else [project, plain], [])

    visited: set[Path] = set()
    imports = list(_imports_with_neighbors(file, visited))
    missed = [each for each in imports if project.locate(each.name) and not plain.locate(each.name)]
    ambiguous = [each for each in imports if plain.locate(each.name) not in (None, project.locate(each.name))]
    sets_path = any(b"sys.path" in each.read_bytes() for each in visited)
    is_relative = any(not each.top for each in imports)
    of_package = missed + [each for each in imports if each.top == project.module.partition(".")[0]]

    if not project.module or is_relative:
        is_plain = False
    elif ambiguous and (sets_path or all(each.is_in_function for each in of_package)):
        is_plain = True
    else:
        is_plain = not of_package

    differences = [_difference(each.name, project, plain) for each in missed if each.is_optional]
    differences += [_difference(each.name, project, plain) for each in ambiguous]
    if not is_plain and not all(each.is_optional for each in missed):  # as a script it would give no network at all
        differences = []
    return Choice([plain, project] if is_plain else [project, plain], list(dict.fromkeys(differences)))


def _difference(name: str, project: Placement, plain: Placement) -> str:
    return f"{project.way.words} it imports {project.locate(name)}, and {plain.way.words} {plain.locate(name) or 'not'}"


def _imports_with_neighbors(file: Path, visited: set[Path]) -> Iterator[Import]:
    visited.add(file)
    try:
        tree = ast.parse(file.read_bytes(), file)
    except SyntaxError:  # Python reports that, if the module is ever imported
        return
    for each in _imports(tree, is_optional=False):
        if each.top in sys.modules:  # then the way makes no difference
            continue
        yield each
        neighbor = find_file(each.top, [file.parent]) if each.top else None
        if neighbor and neighbor.parent == file.parent and neighbor not in visited:
            yield from _imports_with_neighbors(neighbor, visited)


def _imports(node: ast.AST, is_optional: bool) -> list[Import]:
    """Return the imports that may be executed. Of two alternatives, only the plain one is included."""
    if isinstance(node, ast.Import | ast.ImportFrom):
        return [Import(name, is_optional) for name in names_imported_in(node)]
    children = list(ast.iter_child_nodes(node))
    if isinstance(node, ast.If) and ast.unparse(node.test).endswith(("TYPE_CHECKING", "__name__ == '__main__'")):
        children = list(node.orelse)
    is_branching = isinstance(node, ast.Try | ast.If | ast.With)
    found = [each for child in children for each in _imports(child, is_optional or is_branching)]
    if isinstance(node, ast.FunctionDef):
        return [each._replace(is_in_function=True) for each in found]
    if not is_branching:
        return found
    endings = tuple(f".{each.name}" for each in found if each.top)
    return [each for each in found if not each.name.endswith(endings)]
