"""Tell whether a script is yet to prepare an optimizer, as after a search for the learning rate."""

import ast
import functools
import linecache
import re
import sys
import traceback
from collections.abc import Iterator

PREPARES_OPTIMIZER = re.compile(r"\.prepare(_optimizer\(|\(.*(opt|adam|sgd))", re.IGNORECASE)
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


def will_prepare_optimizer() -> bool:
    """Return whether a running function does that in a later line, or calls one that does. It is a guess, by names."""
    stack = traceback.walk_stack(sys._getframe())
    return any(_prepares_after(frame.f_code.co_filename, line) for frame, line in stack)


@functools.cache
def _prepares_after(file: str, line: int) -> bool:
    try:
        tree = ast.parse("".join(linecache.getlines(file)))
    except SyntaxError:  # the file has been edited since the script began, and so tells nothing
        return False
    functions = [node for node in ast.walk(tree) if isinstance(node, FUNCTIONS)]
    around = [each for each in functions if each.lineno <= line <= (each.end_lineno or each.lineno)]
    scope = around[-1] if around else tree  # `ast.walk` yields inner nodes last
    later = [call for call in _calls_in(scope) if call.lineno > line]
    names = {ast.unparse(call.func).rpartition(".")[2] for call in later}
    inside = [call for each in functions if each.name in names for call in _calls_in(each)]
    return any(PREPARES_OPTIMIZER.search(ast.unparse(call)) for call in later + inside)


def _calls_in(scope: ast.AST) -> Iterator[ast.Call]:
    """Yield the calls in this code, without those of the functions that it defines."""
    for node in ast.iter_child_nodes(scope):
        if isinstance(node, ast.Call):
            yield node
        if not isinstance(node, FUNCTIONS):
            yield from _calls_in(node)
