"""Random mutations of the protocol, which show what the simulation and the tests would overlook.

    python -m tests.simulation.mutations SEED COUNT FOLDER     # writes patches for `git apply`

A mutation negates a condition, drops an operand of `and` or `or`, changes an operator, or deletes a statement.
"""

import ast
import copy
import difflib
import random
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
PROTOCOL = {
    "job/elastic": "count health learners lifecycle mean membership mesh network parts peer swap writer",
    "script/elastic": "asynchronous_run final_model joining run",
    "gossip/async_pairs": "elastic_pairs pair_protocol",
    "gossip/transports": "elastic",
}
PROTOCOL_FILES = [ROOT / f"horovod_dpsgd/{path}/{name}.py" for path in PROTOCOL for name in PROTOCOL[path].split()]
OPPOSITES = {ast.Lt: ast.GtE, ast.Gt: ast.LtE, ast.Eq: ast.NotEq, ast.In: ast.NotIn, ast.Is: ast.IsNot}
OPPOSITES |= {new: old for old, new in OPPOSITES.items()} | {ast.Add: ast.Sub, ast.Sub: ast.Add}


def replacements(node):
    """Yield pairs of this node or its condition, and what may replace it."""
    changed = copy.copy(node)
    match node:
        case ast.If(test=test) | ast.IfExp(test=test) if not isinstance(test, ast.Compare):
            yield test, ast.UnaryOp(ast.Not(), test)
        case ast.BoolOp(op=operator, values=values):
            for dropped in values:
                yield node, ast.BoolOp(operator, [value for value in values if value is not dropped])
        case ast.Compare(ops=[operator]):
            changed.ops = [OPPOSITES[type(operator)]()]
            yield node, changed
        case ast.BinOp(op=ast.Add() | ast.Sub() as operator):
            changed.op = OPPOSITES[type(operator)]()
            yield node, changed
        case ast.Expr(value=ast.Call()) | ast.AugAssign() | ast.Assign(targets=[ast.Attribute()]):
            yield node, ast.Pass()


def draw(seed, count):
    """Return mutations, each as a file, a node in it and its replacement. All that are possible are equally likely."""
    nodes = [(path, node) for path in PROTOCOL_FILES for node in ast.walk(ast.parse(path.read_text()))]
    return random.Random(seed).sample([(path, *pair) for path, node in nodes for pair in replacements(node)], count)


def as_patch(path, old, new):
    lines, name = path.read_text().splitlines(keepends=True), path.relative_to(ROOT)
    text = "pass" if isinstance(new, ast.Pass) else f"({ast.unparse(new)})"
    line = lines[old.lineno - 1][: old.col_offset] + text + lines[old.end_lineno - 1][old.end_col_offset :]
    changed = [*lines[: old.lineno - 1], line, *lines[old.end_lineno :]]
    return "".join(difflib.unified_diff(lines, changed, f"a/{name}", f"b/{name}"))


if __name__ == "__main__":
    seed, count, folder = sys.argv[1:]
    Path(folder).mkdir(parents=True, exist_ok=True)
    for number, mutation in enumerate(draw(int(seed), int(count))):
        Path(folder, f"{number}.patch").write_text(as_patch(*mutation))
