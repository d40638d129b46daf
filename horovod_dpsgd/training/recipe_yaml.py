"""The YAML of recipes, in which values are what they look like.

PyYAML reads YAML 1.1, where 1:4 is 64 (minutes and seconds), 010 is 8, and 1e-3 is text. Here 1e-3 is a number, and 1:4
and dates are text, as in YAML 1.2. yes, no, on and off are still true and false.
"""

import re
from collections.abc import Collection
from typing import Any

import yaml

from horovod_dpsgd.errors import RecipeError

TAG = "tag:yaml.org,2002:"
KEPT = {f"{TAG}bool", f"{TAG}null", f"{TAG}merge"}  # of the types that PyYAML finds by itself
DIGITS = list("-+.0123456789")
WHOLE = re.compile(r"[-+]?(0|[1-9][\d_]*|0x[\da-fA-F_]+|0b[01_]+)$", re.ASCII)
FRACTION = re.compile(r"[-+]?(\d[\d_]*\.[\d_]*|\.\d[\d_]*|\.(inf|Inf|INF))$|\.(nan|NaN|NAN)$", re.ASCII)
EXPONENT = re.compile(r"[-+]?(\d+\.?\d*|\.\d+)[eE][-+]?\d+$", re.ASCII)

TABS = re.compile(r"(?<=:)[ \t]*\t[ \t]*|[ \t]*\t[ \t]*(?=#|$)", re.MULTILINE)  # allowed by YAML, but not by PyYAML


class _Loader(yaml.SafeLoader):
    """Refuses a key that is given twice; PyYAML would drop the first value."""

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


def parse(text: str, source: str, text_keys: Collection[str] = ()) -> tuple[Any, dict[str, int]]:
    """Return the content of a YAML text, and the line of each key. text_keys: their values are always text.

    Raises RecipeError, in one line with `source` and the line's number, for text that is not YAML.
    """
    try:
        loader = _Loader(TABS.sub(" ", text))
        root = loader.get_single_node()
        lines = {}
        for key, value in root.value if isinstance(root, yaml.MappingNode) else []:
            lines[str(key.value)] = key.start_mark.line + 1
            if str(key.value) in text_keys and isinstance(value, yaml.ScalarNode) and value.tag != f"{TAG}null":
                value.tag = f"{TAG}str"
        return None if root is None else loader.construct_document(root), lines
    except yaml.MarkedYAMLError as error:
        line = f" in line {error.problem_mark.line + 1}" if error.problem_mark else ""
        raise RecipeError(f"{source} is not YAML{line}: {error.problem}") from error
    except (yaml.YAMLError, ValueError, RecursionError) as error:  # an impossible number is a ValueError
        raise RecipeError(f"{source} is not YAML: {error}") from error


def dump(keys: dict[str, Any]) -> str:
    """Return YAML that `parse` reads."""
    return str(yaml.dump(keys, Dumper=_Dumper, sort_keys=False))
