"""The Markdown files: links resolve, and the pages that list something are complete."""

import re
from functools import cache
from pathlib import Path

from conftest import REPOSITORY

from horovod_dpsgd import __version__
from horovod_dpsgd.training.recipe import Recipe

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
    assert set(described) == {*Recipe.model_fields, "lr_scale", "synthetic_lr"}


def test_the_changelog_begins_with_this_version():
    assert re.findall(r"^## (\S+)", prose(REPOSITORY / "CHANGELOG.md"), re.MULTILINE)[0] == __version__


def test_ci_runs_every_python_that_the_package_claims():
    claimed = re.findall(r"Python :: (3\.\d+)", (REPOSITORY / "setup.cfg").read_text())
    assert set(claimed) == set(re.findall(r'"(3\.\d+)"', (REPOSITORY / ".github/workflows/ci.yml").read_text()))
