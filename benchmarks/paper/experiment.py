"""Define an experiment: the cells that are trained at each scale, and the kind of its report."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from matplotlib.figure import Figure

from benchmarks.measurements.harness.output import csv_text
from benchmarks.paper import published
from benchmarks.paper.cells import Cell, Method, Net
from benchmarks.paper.launch import Job, JobResults, without_seed
from horovod_dpsgd.report import figures, table
from horovod_dpsgd.report.runs import Run

Scale = Literal["cpu", "paper"]
Line = Mapping[str, object]  # a line of a CSV: values by column
RESULTS = (  # the columns of a CSV that all experiments have
    "algo", "topology", "optimizer", "learners", "global_batch", "lr", "seed", "heldout_loss", "heldout_error_percent",
    "diverged", "diverged_at_step", "steps", "epochs", "consensus_distance", "step_seconds_median",
    "exposed_communication_seconds_median", "samples_per_second", "bytes_sent_per_step", "git",
)  # fmt: skip


class Outcomes:
    """What a report is made of.

    Args:
        file: For the figure, without its suffix.

    Attributes:
        runs: Those of each cell, maybe none.
    """

    def __init__(self, cells: Iterable[Cell], loaded: JobResults, file: Path) -> None:
        self.loaded = loaded
        self.file = file
        self.runs = {cell: [run for run in loaded.runs if without_seed(run) == cell.name] for cell in cells}
        self.done = {cell: runs for cell, runs in self.runs.items() if runs}
        self.nets = list(dict.fromkeys(cell.net for cell in self.runs))
        self.methods = list(dict.fromkeys(cell.method for cell in self.runs))

    def of(self, net: Net, method: Method | None = None) -> dict[Cell, list[Run]]:
        """Return the runs of a network by cell: those of one method, or of all."""
        return {cell: runs for cell, runs in self.runs.items() if cell.net == net and method in (None, cell.method)}

    def shown(self, figure: Figure, caption: str, suffix: str = "") -> str:
        """Write a figure, and return the Markdown that shows it."""
        figures.save(figure, self.file.with_name(self.file.name + suffix))
        return f"![{caption}]({self.file.name}{suffix}.png)"

    def table(self, row: Callable[[Cell, list[Run]], Mapping[str, object]]) -> str:
        """Return a table with a row for each cell that has runs.

        Args:
            row: Returns its entries by heading.
        """
        return markdown([row(cell, runs) for cell, runs in self.done.items()])


def markdown(rows: Sequence[Mapping[str, object]]) -> str:
    """Return a table of rows that have the same headings."""
    return table.markdown(list(rows[0]), [list(map(str, row.values())) for row in rows]) if rows else ""


def seed_by_seed(cells: Sequence[Cell], _scale: Scale, seeds: Sequence[int]) -> list[Job]:
    """Return the runs in an order in which an interrupted queue has about as many seeds of every cell."""
    return [cell.job(seed) for seed in seeds for cell in cells]


def by_cell(cell: Cell, _run: Run) -> Line:
    return {"network": cell.net.label, **dict(cell.row), "method": cell.method.label}


def by_result(_cell: Cell, run: Run) -> Line:
    return {"network": run.result["model"], "method": run.label}


@dataclass(frozen=True)
class Experiment:
    """A table or figure of the paper, or one that goes beyond it.

    Attributes:
        runs: The subfolder of --runs and of results/. Experiments with the same folder share runs of the same name.
        cost: The time for five seeds at CPU scale, on two cores.
        paragraphs: Writes the figures, and yields the paragraphs of the report.
        cpu, paper: The cells at each scale. `paper` defaults to `cpu`.
        results: The subfolder of results/, if it differs from `runs`.
        demo: The jobs of a short demonstration.
        plan: Turns cells into jobs.
        key_columns: The CSV columns that identify a run.
    """

    name: str
    runs: str
    cost: str
    description: str
    paragraphs: Callable[[Outcomes], Iterable[str]]
    cpu: Sequence[Cell] = ()
    paper: Sequence[Cell] = ()
    results: str = ""
    demo: Sequence[Job] = ()
    plan: Callable[[Sequence[Cell], Scale, Sequence[int]], list[Job]] = seed_by_seed
    key_columns: Callable[[Cell, Run], Line] = by_cell

    def cells(self, scale: Scale) -> Sequence[Cell]:
        return self.paper if scale == "paper" and self.paper else self.cpu

    def jobs(self, scale: Scale, seeds: Sequence[int]) -> list[Job]:
        return self.plan(self.cells(scale), scale, seeds)

    def report(self, scale: Scale, loaded: JobResults, folder: Path) -> str:
        """Write the figures to a folder, and return the tables as Markdown."""
        paragraphs = self.paragraphs(Outcomes(self.cells(scale), loaded, folder / self.name))
        return "\n\n".join(filter(None, [*paragraphs, published.text(self.name)]))

    def csv(self, scale: Scale, runs: Sequence[Run]) -> str:
        """Return the numbers behind the report: a line for each run, and for each known number of the paper."""
        cells = {cell.name: cell for cell in self.cells(scale)}
        ours = [
            {"source": run.folder.name, **self.key_columns(cells[without_seed(run)], run), **_results(run)}
            for run in runs
        ]
        return csv_text([*ours, *({"source": "paper", **line} for line in published.numbers(self.name))])


def _results(run: Run) -> dict[str, object]:
    """Return a run's results as a line of a CSV; None for what does not apply or is not finite."""
    result = run.result | {f"heldout_{key}": value for key, value in run.result["heldout"].items()}
    return {key: result.get(key) for key in RESULTS}
