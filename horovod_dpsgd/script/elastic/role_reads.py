"""Find the line at which a script asks once whether it is the first learner, as a DDP script compares its rank."""

import ast
import linecache
import re
from types import FrameType

PRINTING = re.compile(r"print|.*\.(print|debug|info|warning)")  # functions that set nothing up


class RoleReads:
    """Collects the lines that read `is_first` before the training loop, and not again in its first steps."""

    def __init__(self) -> None:
        self._only_before: list[tuple[str, int]] = []

    def note(self, caller: FrameType, is_in_loop: bool) -> None:
        line = caller.f_code.co_filename, caller.f_lineno
        if not is_in_loop:
            self._only_before.append(line)
        else:  # a `while` loop may begin with this line
            self._only_before = [other for other in self._only_before if other != line]

    def find_kept(self) -> str | None:
        """Return a line that may keep the answer, or set up something that only this learner then has."""
        return next((f"{file}:{number}" for file, number in self._only_before if not _only_prints(file, number)), None)


def _only_prints(file: str, number: int) -> bool:
    """Return whether this line is the condition of an `if` that only prints."""
    try:
        tree = ast.parse("".join(linecache.getlines(file)))
    except SyntaxError:  # the file has been edited since the script began, and so tells nothing
        return False
    for node in ast.walk(tree):
        if isinstance(node, ast.If) and node.lineno <= number <= (node.test.end_lineno or node.lineno):
            return all(map(_is_printing, [*node.body, *node.orelse]))
    return False


def _is_printing(statement: ast.stmt) -> bool:
    call = statement.value if isinstance(statement, ast.Expr) else None
    return isinstance(call, ast.Call) and bool(PRINTING.fullmatch(ast.unparse(call.func)))
