"""The Markdown files: links resolve, and the pages that list something are complete."""

import ast
import re
from functools import cache
from pathlib import Path

from conftest import REPOSITORY

from horovod_dpsgd import __version__, mixing
from horovod_dpsgd.training.config.recipe import Recipe

FOLDERS = ("docs", "examples", "results", "benchmarks", "hostfiles", "patches")
PAGES = [*REPOSITORY.glob("*.md"), *(page for name in FOLDERS for page in (REPOSITORY / name).rglob("*.md"))]


@cache
def prose(page: Path) -> str:
    return re.sub(r"^ *```.*?^ *```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)


def anchors(page: Path) -> set[str]:
    """The anchors that GitHub and the site give to the headings."""
    headings = re.findall(r"^#+ (.*)", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", re.sub(r"]\(.*?\)", "", heading.lower())).replace(" ", "-") for heading in headings}


def test_relative_links_and_anchors_resolve():
    links = [(page, link) for page in PAGES for link in re.findall(r"]\((?!\w+:)([^)\s]+)\)", prose(page))]
    broken = []
    for page, link in links:
        path, _, anchor = link.partition("#")
        target = page.parent / path if path else page
        if not target.is_file() or (anchor and anchor not in anchors(target)):  # the site has no pages for folders
            broken.append(f"{page.relative_to(REPOSITORY)}: {link}")
    assert links and not broken, "\n".join(broken)


def test_every_recipe_key_is_described():
    first_column = re.findall(r"^\|.*?\|", prose(REPOSITORY / "docs/recipe-keys.md"), re.MULTILINE)
    described = re.findall(r"`(\w+)`", "".join(first_column))
    assert set(described) == {*Recipe.model_fields, "lr_scale", "synthetic_lr", "default_decay_gamma"}


def test_the_table_of_combinations_names_exactly_the_refused_pairs():
    features = {  # the others have the same name in the table and in `mixing.REFUSED`
        "asynchronous=True": "asynchronous",
        "asynchronous=False": "synchronous",
        'compression="auto"': "compression=auto",
        'topology="hierarchical"': "hierarchical",
        'topology="hierarchical", compression=N': "compressed hierarchical",
        'compression="bfloat16"': "compression=bfloat16",
        "rescale_updates=False": "not rescaled",
        "horovod-dpsgd elastic": "elastic",
    }
    section = prose(REPOSITORY / "docs/library.md").partition("# Combinations that work")[2].partition("\n#")[0]
    described = {
        frozenset(features.get(name, name) for name in (option, other))
        for option, others in re.findall(r"^\| `(.*?)` \|(.*?)\|", section, re.MULTILINE)
        for other in re.findall(r"`(.*?)`", others)
    }
    assert described == set(map(frozenset, mixing.REFUSED))


def definition(module: str, name: str) -> ast.AST:
    """Finds a name in the source, as the site does: importing the frameworks would take long."""
    path = REPOSITORY / module.replace(".", "/")
    tree = ast.parse((path / "__init__.py" if path.is_dir() else path.with_suffix(".py")).read_text())
    if (path / f"{name}.py").exists():
        return ast.parse((path / f"{name}.py").read_text())
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and any(alias.name == name for alias in node.names):
            return definition(node.module, name)
    return next(node for node in tree.body if getattr(node, "name", None) == name)


def test_the_reference_describes_every_argument():
    text = (REPOSITORY / "docs/reference.md").read_text()
    entries = re.findall(r"^::: (\S+)\.(\w+)\n(?: +options:\n +members: \[(.*)])?", text, re.MULTILINE)
    missing = []
    for module, name, members in entries:
        node = definition(module, name)
        for function in [node] if isinstance(node, ast.FunctionDef) else node.body:
            if not isinstance(function, ast.FunctionDef):
                continue
            is_listed = function.name in members.split(", ") if members else not function.name.startswith("_")
            if is_listed or function.name == "__init__":
                docstring = ast.get_docstring(node if function.name == "__init__" else function) or ""
                arguments = {a.arg for a in ast.walk(function.args) if isinstance(a, ast.arg)} - {"self", "cls"}
                described = re.findall(r"^    \**(\w+):", docstring.partition("Args:")[2], re.MULTILINE)
                described += re.findall(r"`\**(\w+)`", docstring) if len(arguments) <= 3 else []  # in a sentence
                missing += [f"{name}.{function.name}: {argument}" for argument in arguments - set(described)]
                missing += [f"{name}.{function.name}: no docstring"] * (not docstring)
    assert entries and not missing, "\n".join(missing)


def strings_in(source: Path) -> list[str]:
    """The strings of a module without its docstrings. In an f-string, ... replaces each value."""
    nodes = list(ast.walk(ast.parse(source.read_text())))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    plain = [node.value for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
    formatted = [
        "".join(part.value if isinstance(part, ast.Constant) else "..." for part in node.values)
        for node in nodes
        if isinstance(node, ast.JoinedStr)
    ]
    return [text for text in plain + formatted if isinstance(text, str)]


def test_the_source_has_every_message_that_troubleshooting_quotes():
    first_column = re.findall(r"^\|.*?\|", prose(REPOSITORY / "docs/troubleshooting.md"), re.MULTILINE)
    quoted = re.findall(r"`(.*?)`", "".join(first_column))
    strings = [text for source in (REPOSITORY / "horovod_dpsgd").rglob("*.py") for text in strings_in(source)]
    patterns = {message: re.compile(".+".join(map(re.escape, message.split("...")))) for message in quoted}
    missing = [message for message, pattern in patterns.items() if not any(map(pattern.search, strings))]
    assert quoted and not missing, "\n".join(missing)


def test_the_changelog_begins_with_this_version():
    assert re.findall(r"^## (\S+)", prose(REPOSITORY / "CHANGELOG.md"), re.MULTILINE)[0] == __version__


def test_ci_runs_every_python_that_the_package_claims():
    claimed = re.findall(r"Python :: (3\.\d+)", (REPOSITORY / "setup.cfg").read_text())
    assert set(claimed) == set(re.findall(r'"(3\.\d+)"', (REPOSITORY / ".github/workflows/ci.yml").read_text()))
