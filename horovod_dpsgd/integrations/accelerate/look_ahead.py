"""Tell whether a script is yet to prepare an optimizer, as after a search for the learning rate."""

import ast
import functools
import linecache
import re
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from types import CodeType, ModuleType

from horovod_dpsgd.system import own_code

OPTIMIZER_ARGUMENT = r"opt(?!\.\w+\b(?!\())|adam|sgd|\*"  # `opt.SGD(...)` is one, but the option `opt.width` is not
PREPARES_OPTIMIZER = re.compile(rf"\.prepare(_optimizer\(|\(.*({OPTIMIZER_ARGUMENT}))", re.IGNORECASE)
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
LIBRARIES = {"torch", "horovod_dpsgd"}  # whose names would lead anywhere


def will_prepare_optimizer() -> bool:
    """Return whether a running function may still do that, or call one that does. It is a guess, by names."""
    return _prepares_after(tuple(own_code.running_lines(LIBRARIES)))


@functools.cache
def _prepares_after(stack: tuple[tuple[CodeType, int], ...]) -> bool:
    running = {code.co_name for code, _ in stack}
    files = {code.co_filename for code, _ in stack} | _files_of_script()
    trees = {file: _parse(file) for file in files}
    calls = [call for code, line in stack for call in _calls_after(trees[code.co_filename], line, running)]
    unvisited = _functions_by_name(trees.values())
    while calls:
        call = calls.pop()
        if PREPARES_OPTIMIZER.search(ast.unparse(call)):
            return True
        for function in unvisited.pop(_name(call), ()):
            calls.extend(_calls_in(function))
    return False


def _files_of_script() -> set[str]:
    """Return the files of the imported modules that are not installed."""
    # Not getattr, which would make a lazy module import more
    modules = [vars(module) for module in list(sys.modules.values()) if isinstance(module, ModuleType)]
    files = {module.get("__file__") or "" for module in modules if not own_code.is_of_library(module, LIBRARIES)}
    return {file for file in files if file.endswith(".py") and not own_code.is_installed(file)}


def _functions_by_name(trees: Iterable[ast.Module]) -> dict[str, list[ast.AST]]:
    """Return the functions that a call of each name may run. A class's name runs its `__init__`."""
    functions = defaultdict[str, list[ast.AST]](list)
    for tree in trees:
        for node in ast.walk(tree):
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


def _calls_after(tree: ast.Module, line: int, running: set[str]) -> list[ast.Call]:
    """Return the calls that may follow this line in its function.

    Args:
        running: The names of the functions that have been called already.
    """
    functions = (node for node in ast.walk(tree) if isinstance(node, FUNCTIONS))
    around = [each for each in functions if _spans(each, line)]
    scope = around[-1] if around else tree  # `ast.walk` yields inner nodes last
    loops = [node for node in ast.walk(scope) if isinstance(node, ast.For | ast.While) and _spans(node, line)]
    calls = list(_calls_in(scope))
    below = [call for call in calls if call.lineno > line]
    repeated = [call for loop in loops for call in _calls_in(loop) if not ("train" in running and _may_set_mode(call))]
    outer = [call for call in calls if any(_spans(each, line) for each in _calls_in(call))]  # as in fit(search())
    return below + repeated + [call for call in outer if _name(call) not in running]


def _may_set_mode(call: ast.Call) -> bool:
    """`model.train()` does not run a script's function `train` again."""
    return ast.unparse(call).endswith(".train()")


def _name(call: ast.Call) -> str:
    return ast.unparse(call.func).rpartition(".")[2]


def _spans(node: ast.stmt | ast.expr, line: int) -> bool:
    return node.lineno <= line <= (node.end_lineno or node.lineno)


def _calls_in(scope: ast.AST) -> Iterator[ast.Call]:
    """Yield the calls in this code, without those of the functions that it defines."""
    for node in ast.iter_child_nodes(scope):
        if isinstance(node, ast.Call):
            yield node
        if not isinstance(node, FUNCTIONS):
            yield from _calls_in(node)
