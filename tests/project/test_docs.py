"""The Markdown files: links resolve, and the pages that list something are complete."""

import ast
import importlib
import re
from functools import cache
from pathlib import Path

import pytest
from conftest import REPOSITORY

from benchmarks.common.options import Options, of_function
from benchmarks.cv.models import MODELS
from horovod_dpsgd import __version__, console, mixing
from horovod_dpsgd.training.config.recipe import Recipe

FOLDERS = ("docs", "examples", "results", "benchmarks", "hostfiles", "patches", "tests")
PAGES = [*REPOSITORY.glob("*.md"), *(page for name in FOLDERS for page in (REPOSITORY / name).rglob("*.md"))]


@cache
def prose(page: Path) -> str:
    return re.sub(r"^ *```.*?^ *```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)


def anchors(page: Path) -> set[str]:
    """The anchors that GitHub and the site give to the headings."""
    found = set()
    for heading in re.findall(r"^#+ (.*)", prose(page), re.MULTILINE):
        without_links = re.sub(r"]\(.*?\)", "", heading.lower())
        found.add(re.sub(r"[^\w -]", "", without_links).replace(" ", "-"))
    return found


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
        "asynchronous=False": "synchronous elastic",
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


@pytest.fixture
def api_reference(monkeypatch):
    monkeypatch.syspath_prepend(REPOSITORY / "tools")
    return importlib.import_module("api_reference")


def test_the_reference_is_current(api_reference):
    page = api_reference.PAGE.read_text()
    assert page == api_reference.updated(page), "a public signature or docstring has changed: run `make reference`"


def test_the_reference_shows_a_function_as_it_is_defined(api_reference):
    source = """
def fit(model: Module, steps: int = 3, *, mode: str = "fast", **options: Any) -> float:
    '''Train the model.

    Args:
        steps: How long,
            in steps: at least one.
        **options: Passed on.
    '''
"""
    (function,) = ast.parse(source).body
    expected = 'fit(model: Module, steps: int = 3, *, mode: str = "fast", **options: Any) -> float'
    assert api_reference.signature(function) == expected
    assert api_reference.markdown(function).splitlines() == [
        "Train the model.",
        "",
        "**Args**",
        "",
        "* `steps`: How long, in steps: at least one.",
        "* `**options`: Passed on.",
    ]


def undescribed(function: ast.FunctionDef, docstring: str | None) -> list[str]:
    """The arguments that the docstring leaves out. A sentence may describe up to three."""
    if not docstring:
        return ["no docstring"]
    arguments = {node.arg for node in ast.walk(function.args) if isinstance(node, ast.arg)} - {"self", "cls"}
    described = re.findall(r"^    \**(\w+):", docstring.partition("Args:")[2], re.MULTILINE)
    if len(arguments) <= 3:
        described += re.findall(r"`\**(\w+)`", docstring)
    return sorted(arguments - set(described))


def test_the_reference_describes_every_argument(api_reference):
    entries = api_reference.entries(api_reference.PAGE.read_text())
    missing = []
    for entry in entries:
        documented = [(member, member) for member in entry.members()]  # a function, and what holds its docstring
        if isinstance(entry.node, ast.FunctionDef):
            documented.append((entry.node, entry.node))
        elif "__init__" in entry.functions():
            documented.append((entry.functions()["__init__"], entry.node))
        for function, holder in documented:
            for argument in undescribed(function, ast.get_docstring(holder)):
                missing.append(f"{entry.name}.{function.name}: {argument}")
    assert entries and not missing, "\n".join(missing)


@pytest.fixture
def program_reference(monkeypatch):
    monkeypatch.syspath_prepend(REPOSITORY / "tools")
    return importlib.import_module("program_reference")


def test_the_lists_of_commands_and_options_are_current(program_reference):
    for path in program_reference.PAGES:
        page = path.read_text()
        assert page == program_reference.updated(page), f"{path.name} is out of date: run `make reference`"


def test_a_table_of_options_follows_the_code_and_keeps_its_descriptions(program_reference):
    page = """<!-- options: benchmarks.common.lora.Tuning -->
| `pretrained` | `7` | Written by hand. |
| `removed` | `1` | It is gone. |
<!-- end options -->"""
    updated = program_reference.updated(page)
    assert "| `pretrained` | `false` | Written by hand. |" in updated
    assert "| `lora_rank` | `0` |  |" in updated
    assert "removed" not in updated


def test_every_command_is_listed():
    listed = re.findall(r"^horovod-dpsgd (\w+)", (REPOSITORY / "docs/commands.md").read_text(), re.MULTILINE)
    assert set(listed) == {*console.SCRIPTS, *console.INFERENCE, *console.MODULES}


def test_every_data_and_model_option_is_described(program_reference):
    page = (REPOSITORY / "docs/options.md").read_text()
    assert not [key for key, meaning in program_reference.ROW.findall(page) if not meaning]

    program_reference.updated(page)  # imports the tasks, and so also any class of options that the page forgets
    groups = [Options, *map(of_function, MODELS.values())]
    keys = set()
    while groups:
        group = groups.pop()
        groups += group.__subclasses__()
        if group.__module__.startswith("benchmarks."):
            keys.update(group.model_fields)
    assert {"cells", "init_std", "batch_norm"} <= keys <= set(re.findall(r"`(\w+)`", page))


def test_every_environment_variable_is_described():
    internal = {"LAST_ADDRESS", "LAUNCHER_PID", "RECORD", "RECORDS", "STORE_PORT"}  # from a launcher to its processes
    internal.add("COMPARES_SETTINGS")  # from a training command to its learner
    used = set()
    for folder in ("horovod_dpsgd", "benchmarks"):
        for source in (REPOSITORY / folder).rglob("*.py"):
            # `_read` of job/elastic/options.py adds the prefix itself
            used.update(re.findall(r'(?:"DPSGD_|\b_read\(")([A-Z_]+)"', source.read_text()))
    first_column = re.findall(r"^\|.*?\|", prose(REPOSITORY / "docs/commands.md"), re.MULTILINE)
    assert set(re.findall(r"`DPSGD_(\w+)`", "".join(first_column))) == used - internal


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


def test_the_changelog_begins_with_this_version_and_dates_each_release():
    headings = re.findall(r"^## (.*)", prose(REPOSITORY / "CHANGELOG.md"), re.MULTILINE)
    if headings[0] == "Unreleased":
        del headings[0]
    assert headings[0].split()[0] == __version__
    assert all(re.fullmatch(r"[\d.]+ \(\d{4}-\d\d-\d\d\)", heading) for heading in headings), headings


def test_ci_runs_every_python_that_the_package_claims():
    claimed = re.findall(r"Python :: (3\.\d+)", (REPOSITORY / "setup.cfg").read_text())
    assert claimed == (REPOSITORY / ".python-version").read_text().split()
    assert "python-version:" not in (REPOSITORY / ".github/workflows/ci.yml").read_text(), "CI reads that file"
