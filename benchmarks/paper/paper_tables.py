"""Experiments whose runs are cells of a table, with the numbers of the paper's tables."""

from __future__ import annotations

from collections.abc import Callable, Collection
from pathlib import Path

from benchmarks.paper import cells, tables
from benchmarks.paper.cells import Cell
from benchmarks.paper.experiment import Experiment, Line, Scale
from benchmarks.paper.launch import Loaded
from benchmarks.paper.tables import Measure, Outcomes
from horovod_dpsgd.report.runs import Run


def experiment(
    folder: str,
    what: str,
    cost: str,
    cells_of: Callable[[Scale], list[Cell]],
    parts: Callable[[Outcomes, Path, str], list[str]],
    name: str,
    paper: str = "The paper's numbers are in an appendix that could not be read.",
    *,
    numbers: Callable[[str], list[Line]],
    needs_data: Collection[Scale] = ("cpu", "paper"),
) -> Experiment:
    """Return the experiment `name`.

    cells_of: its cells. parts: writes figures, and returns the paragraphs of the report. paper: the last paragraph.
    numbers: returns the paper's numbers in it, as lines of the CSV.
    """

    def report(scale: Scale, loaded: Loaded, output: Path) -> str:
        return "\n\n".join([*parts(Outcomes(cells_of(scale), loaded.runs), output, name), paper])

    def about(scale: Scale, run: Run) -> Line:
        return tables.about(cells_of(scale), run)

    return Experiment(
        what,
        cost,
        lambda scale, seeds: cells.jobs(cells_of(scale), seeds),
        report,
        folder,
        needs_data=needs_data,
        about=about,
        paper=numbers(paper),
    )


# Headings of columns that name a row, and the same columns in a CSV.
PLACE = {"batch": "batch", "rate": "rate", "alpha": "lr", "method": "method"}


def paper_lines(text: str, measure: Measure, columns: str = "network", **common: str) -> list[Line]:
    """Return each number of a Markdown table of the paper as a line of a CSV; nothing for other text.

    columns: what the columns with numbers are, as networks. common: added to every line.
    """
    rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in text.splitlines() if line[:1] == "|"]
    lines: list[Line] = []
    for row in rows[2:]:
        entries = dict(zip(rows[0], row, strict=True))
        place = {name: entries.pop(heading).partition(" ")[0] for heading, name in PLACE.items() if heading in entries}
        place |= common
        lines += [{columns: of, **place, **measure.of_paper(float(value))} for of, value in entries.items() if value]
    return lines
