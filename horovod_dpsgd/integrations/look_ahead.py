"""Tell whether a script is yet to prepare an optimizer, as after a search for the learning rate."""

import ast
import functools
import linecache
import re
import sys
import sysconfig
import traceback
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

PREPARES_OPTIMIZER = re.compile(r"\.prepare(_optimizer\(|\(.*(opt|adam|sgd|\*))", re.IGNORECASE)
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
INSTALLED = {"site-packages", "dist-packages"}
LIBRARIES = (Path(sysconfig.get_path("stdlib")), Path(__file__).parents[1])


def will_prepare_optimizer() -> bool:
    """Return whether a later line of a running function does that, or leads there. It is a guess, by names."""
    stack = traceback.walk_stack(sys._getframe())
    return _prepares_after(tuple((frame.f_code.co_filename, line) for frame, line in stack))


@functools.cache
def _prepares_after(stack: tuple[tuple[str, int], ...]) -> bool:
    calls = [call for file, line in stack for call in _calls_after(_parse(file), line)]
    files = {file for file, _ in stack} | _files_of_script()
    unvisited = _functions_by_name(files)
    while calls:
        call = calls.pop()
        if PREPARES_OPTIMIZER.search(ast.unparse(call)):
            return True
        name = ast.unparse(call.func).rpartition(".")[2]
        for function in unvisited.pop(name, ()):
            calls.extend(_calls_in(function))
    return False


def _files_of_script() -> set[str]:
    """Return the files of the imported modules that belong to no library."""
    # Not getattr, which would make a lazy module import more
    files = (vars(module).get("__file__") for module in list(sys.modules.values()) if isinstance(module, ModuleType))
    return {file for file in files if file and file.endswith(".py") and not _is_of_library(Path(file))}


def _is_of_library(file: Path) -> bool:
    return not INSTALLED.isdisjoint(file.parts) or any(file.is_relative_to(folder) for folder in LIBRARIES)


def _functions_by_name(files: set[str]) -> dict[str, list[ast.AST]]:
    """Return the functions that a call of each name may run. A class's name runs its `__init__`."""
    functions = defaultdict[str, list[ast.AST]](list)
    for file in files:
        for node in ast.walk(_parse(file)):
            if isinstance(node, FUNCTIONS):
                functions[node.name].append(node)
            elif isinstance(node, ast.ClassDef):
                functions[node.name] += [each for each in node.body if getattr(each, "name", "") == "__init__"]
    return functions


def _parse(file: str) -> ast.Module:
    try:
        return ast.parse("".join(linecache.getlines(file)))
    except SyntaxError:  # the file has been edited since the script began, and so tells nothing
        return ast.Module([], [])


def _calls_after(tree: ast.Module, line: int) -> list[ast.Call]:
    """Return the calls below this line, in the function that it belongs to."""
    functions = (node for node in ast.walk(tree) if isinstance(node, FUNCTIONS))
    around = [each for each in functions if each.lineno <= line <= (each.end_lineno or each.lineno)]
    scope = around[-1] if around else tree  # `ast.walk` yields inner nodes last
    return [call for call in _calls_in(scope) if call.lineno > line]


def _calls_in(scope: ast.AST) -> Iterator[ast.Call]:
    """Yield the calls in this code, without those of the functions that it defines."""
    for node in ast.iter_child_nodes(scope):
        if isinstance(node, ast.Call):
            yield node
        if not isinstance(node, FUNCTIONS):
            yield from _calls_in(node)
