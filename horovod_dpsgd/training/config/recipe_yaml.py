"""Parse the YAML of recipes so that values are what they look like.

PyYAML reads YAML 1.1, where 1:4 is 64 (minutes and seconds), 010 is 8, and 1e-3 is text. Here 1e-3 is a number, and 1:4
and dates are text, as in YAML 1.2. yes, no, on and off are still true and false.

ruamel.yaml would need as much help. It reads no as text, which counts as true in a model's options, and a stored 08 as
a number. It refuses tabs too, and writes 1:4 and 1e-05 in a way that PyYAML misreads.
"""

import re
from collections.abc import Collection
from pathlib import Path
from typing import Any

import yaml

from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.system import text_files

TAG = "tag:yaml.org,2002:"
KEPT = {f"{TAG}bool", f"{TAG}null", f"{TAG}merge"}  # of the types that PyYAML finds by itself
DIGITS = list("-+.0123456789")
WHOLE = re.compile(r"[-+]?(0|[1-9][\d_]*|0x[\da-fA-F_]+|0b[01_]+)$", re.ASCII)
FRACTION = re.compile(r"[-+]?(\d[\d_]*\.[\d_]*|\.\d[\d_]*|\.(inf|Inf|INF))$|\.(nan|NaN|NAN)$", re.ASCII)
EXPONENT = re.compile(r"[-+]?(\d+\.?\d*|\.\d+)[eE][-+]?\d+$", re.ASCII)

BLANKS = re.compile(r"(?P<colon>:?)[ \t]+(?P<comment>#|$)?", re.MULTILINE)
MAX_SIZE = 10**6  # characters of a recipe, also after its aliases are expanded


class _TooLarge(Exception):
    """Nested aliases let a few lines stand for billions of values, which every later copy of the recipe would hold."""


class _Loader(yaml.SafeLoader):
    """Refuses a key that is given twice, of which PyYAML would drop the first value, and more than `MAX_SIZE`."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self._size = 0  # of all that was read, as if it were written without aliases
        self._node_sizes: dict[yaml.Node, int] = {}

    def compose_node(self, parent: Any, index: Any) -> yaml.Node:
        is_alias = self.check_event(yaml.AliasEvent)
        before = self._size
        node = super().compose_node(parent, index)
        if is_alias:
            self._size += self._node_sizes.get(node, MAX_SIZE + 1)  # inside its own anchor it would never end
        else:
            self._size += len(", ") + (len(node.value) if isinstance(node, yaml.ScalarNode) else 0)
            self._node_sizes[node] = self._size - before
        if self._size > MAX_SIZE:
            raise _TooLarge
        return node

    def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:
        node: yaml.MappingNode = super().compose_mapping_node(anchor)
        seen = set()
        for key, _ in node.value:
            if isinstance(key, yaml.ScalarNode) and key.tag != f"{TAG}merge":
                if (key.tag, key.value) in seen:
                    problem = f"{key.value} is given twice: remove one"
                    raise yaml.MarkedYAMLError(problem=problem, problem_mark=key.start_mark)
                seen.add((key.tag, key.value))
        return node


class _Dumper(yaml.SafeDumper):
    """Writes what `_Loader` reads."""


_Loader.yaml_implicit_resolvers = {
    first: [(tag, form) for tag, form in forms if tag in KEPT]
    for first, forms in yaml.SafeLoader.yaml_implicit_resolvers.items()
}
_Loader.add_implicit_resolver(f"{TAG}int", WHOLE, DIGITS)
_Loader.add_implicit_resolver(f"{TAG}float", FRACTION, DIGITS)
for cls in (_Loader, _Dumper):
    cls.add_implicit_resolver(f"{TAG}float", EXPONENT, DIGITS)


def read(path: Path) -> str:
    """Return the text of a recipe file. Raises RecipeError if it cannot be read, or is too large."""
    text = ""
    try:
        for piece in text_files.pieces(path):
            text += piece
            if len(text.encode()) > MAX_SIZE:
                raise RecipeError(f"{path} is too large for a recipe: it has more than 1 MB")
    except DataError as error:
        raise RecipeError(error) from error
    return text


def parse(text: str, source: str, text_keys: Collection[str] = ()) -> tuple[Any, dict[str, int]]:
    """Return the content of a YAML text, and the line of each key.

    Raises RecipeError, in one line with `source` and the line's number, for text that is not YAML.

    Args:
        text_keys: The keys whose values are always text.
    """
    try:
        loader = _Loader(BLANKS.sub(_without_tabs, text))
        root = loader.get_single_node()
        lines = {}
        for key, value in root.value if isinstance(root, yaml.MappingNode) else []:
            lines[str(key.value)] = key.start_mark.line + 1
            if str(key.value) in text_keys and isinstance(value, yaml.ScalarNode) and value.tag != f"{TAG}null":
                value.tag = f"{TAG}str"
        return None if root is None else loader.construct_document(root), lines
    except _TooLarge:
        raise RecipeError(f"{source} is too large for a recipe: its aliases expand to more than 1 MB") from None
    except yaml.MarkedYAMLError as error:
        line = f" in line {error.problem_mark.line + 1}" if error.problem_mark else ""
        raise RecipeError(f"{source} is not YAML{line}: {error.problem}") from error
    except (yaml.YAMLError, ValueError, RecursionError) as error:  # an impossible number is a ValueError
        raise RecipeError(f"{source} is not YAML: {error}") from error


def _without_tabs(blanks: re.Match[str]) -> str:
    """YAML allows tabs after a colon, before a comment and at the end of a line, but PyYAML does not."""
    is_allowed = blanks["colon"] or blanks["comment"] is not None
    return blanks[0].replace("\t", " ") if is_allowed else blanks[0]


def dump(keys: dict[str, Any]) -> str:
    """Return YAML that `parse` reads."""
    return str(yaml.dump(keys, Dumper=_Dumper, sort_keys=False))
