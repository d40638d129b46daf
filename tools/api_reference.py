"""Write the signatures and docstrings of the public names into docs/reference.md.

    python tools/api_reference.py

The page is committed, so that it can be read in the repository as well as on the site. It names its own entries:

    <!-- api: horovod_dpsgd.Topology row period -->
    <!-- end api -->

This program replaces what stands between the two lines. Members may follow the name. Without them, a class shows all
its public methods, and its attributes. The source is parsed and not imported, so no framework needs to be installed.
"""

import ast
import re
import textwrap
from dataclasses import dataclass
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parent.parent
PAGE = REPOSITORY / "docs/reference.md"
ENTRY = re.compile(r"^(<!-- api: ([^\n]+) -->)\n.*?^<!-- end api -->$", re.MULTILINE | re.DOTALL)
SECTION = re.compile(r"^(Args|Attributes|Raises|Returns):\n((?:    .*\n?)+)", re.MULTILINE)
SIGNATURE_WIDTH = 88
TEXT_WIDTH = 120

Definition = ast.Module | ast.ClassDef | ast.FunctionDef


@dataclass
class Entry:
    """A public function, class or module.

    Attributes:
        name: Its name, without the package.
        path: The file that defines it.
        node: Its syntax tree.
        listed: The members that the page asks for. If it is empty, all public ones are shown.
    """

    name: str
    path: Path
    node: Definition
    listed: list[str]

    @classmethod
    def of(cls, words: str) -> Entry:
        """Return the entry for a dotted name, which may be followed by names of members."""
        dotted_name, *listed = words.split()
        module, _, name = dotted_name.rpartition(".")
        path, node = find_definition(module, name)
        return cls(name, path, node, listed)

    def functions(self) -> dict[str, ast.FunctionDef]:
        """Return by name all methods of a class, or the functions that a module defines or imports from the package."""
        if isinstance(self.node, ast.FunctionDef):
            return {}
        nodes: list[ast.AST] = list(self.node.body)
        for node in self.node.body:
            if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith("horovod_dpsgd."):
                nodes += [find_definition(node.module, alias.name)[1] for alias in node.names]
        return {node.name: node for node in nodes if isinstance(node, ast.FunctionDef)}

    def members(self) -> list[ast.FunctionDef]:
        """Return those that the page shows. Raises KeyError if a listed one does not exist."""
        functions = self.functions()
        names = self.listed or [name for name in functions if not name.startswith("_")]
        return [functions[name] for name in names]


def find_definition(module: str, name: str) -> tuple[Path, Definition]:
    """Return the file and the syntax tree of `module.name`, following the imports of a package."""
    location = REPOSITORY / module.replace(".", "/")
    submodule = location / f"{name}.py"
    if submodule.exists():
        return submodule, ast.parse(submodule.read_text())

    path = location / "__init__.py" if location.is_dir() else location.with_suffix(".py")
    tree = ast.parse(path.read_text())
    for statement in tree.body:
        if isinstance(statement, ast.ClassDef | ast.FunctionDef) and statement.name == name:
            return path, statement
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.module and any(alias.name == name for alias in node.names):
            return find_definition(node.module, name)
    raise LookupError(f"{PAGE.name} lists {module}.{name}, which {path} neither defines nor imports")


def parameters(function: ast.FunctionDef) -> list[str]:
    """Return the parameters with their types and defaults, as they are written in a signature."""

    def written(argument: ast.arg, default: ast.expr | None = None) -> str:
        if default is None:
            return ast.unparse(argument)
        return f"{ast.unparse(argument)} = {ast.unparse(default)}"

    arguments = function.args
    positional = arguments.posonlyargs + arguments.args
    defaults: list[ast.expr | None] = [None] * (len(positional) - len(arguments.defaults))
    defaults += arguments.defaults
    result = list(map(written, positional, defaults, strict=True))
    if arguments.vararg:
        result.append(f"*{written(arguments.vararg)}")
    elif arguments.kwonlyargs:
        result.append("*")
    result += map(written, arguments.kwonlyargs, arguments.kw_defaults, strict=True)
    if arguments.kwarg:
        result.append(f"**{written(arguments.kwarg)}")
    return [parameter.replace("'", '"') for parameter in result if parameter not in ("self", "cls")]


def call(name: str, function: ast.FunctionDef, ending: str = "") -> str:
    """Return `name(parameters)` and the ending, with a line for each parameter if one line is too short."""
    listed = parameters(function)
    one_line = f"{name}({', '.join(listed)}){ending}"
    if len(one_line) <= SIGNATURE_WIDTH:
        return one_line
    return "\n".join([f"{name}(", *(f"    {parameter}," for parameter in listed), f"){ending}"])


def signature(function: ast.FunctionDef) -> str:
    """Return the signature of a function or a method. That of a property has no parentheses."""
    decorators = [ast.unparse(decorator) for decorator in function.decorator_list]
    returns = ast.unparse(function.returns) if function.returns else "Any"
    if "property" in decorators:
        return f"{function.name}: {returns}"
    if "contextmanager" in decorators:  # the annotation is that of the generator
        returns = returns.replace("Iterator", "AbstractContextManager", 1)
    shown = [f"@{decorator}" for decorator in decorators if decorator in ("abstractmethod", "classmethod")]
    return "\n".join([*shown, call(function.name, function, f" -> {returns}")])


def markdown(node: Definition, with_attributes: bool = True) -> str:
    """Return a docstring in the Google style as Markdown, in which each section is a list."""

    def section(match: re.Match[str]) -> str:
        title, body = match.groups()
        if title == "Attributes" and not with_attributes:
            return ""
        if title == "Returns":
            return f"**Returns** {textwrap.dedent(body)}"
        lines = [f"**{title}**", ""]
        for item in re.split(r"\n(?=\S)", textwrap.dedent(body).strip()):
            name, _, description = item.partition(": ")
            text = f"* `{name}`: {' '.join(description.split())}"
            lines += textwrap.wrap(text, TEXT_WIDTH, subsequent_indent="  ", break_on_hyphens=False)
        return "\n".join(lines) + "\n"

    return SECTION.sub(section, ast.get_docstring(node) or "").strip()


def code_block(code: str) -> str:
    return f"```python\n{code}\n```"


def render(entry: Entry) -> str:
    """Return the Markdown of an entry and its members."""
    source = entry.path.relative_to(REPOSITORY).as_posix()
    blocks = [f"### {entry.name}"]
    constructor = entry.functions().get("__init__")
    if isinstance(entry.node, ast.FunctionDef):
        blocks.append(code_block(signature(entry.node)))
    elif constructor:
        blocks.append(code_block(call(f"class {entry.name}", constructor)))
    blocks.append(markdown(entry.node, with_attributes=not entry.listed))
    blocks.append(f"[Source](../{source})")
    for member in entry.members():
        blocks += [f"#### {member.name}", code_block(signature(member)), markdown(member)]
    return "\n\n".join(blocks)


def entries(page: str) -> list[Entry]:
    """Return the entries that the text of the page names."""
    return [Entry.of(match[2]) for match in ENTRY.finditer(page)]


def updated(page: str) -> str:
    """Return the text of the page with all entries as the source has them now."""
    return ENTRY.sub(lambda match: f"{match[1]}\n\n{render(Entry.of(match[2]))}\n\n<!-- end api -->", page)


if __name__ == "__main__":
    PAGE.write_text(updated(PAGE.read_text()))
