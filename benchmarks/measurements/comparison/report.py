"""The table and the figure of the comparison."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.measurements.comparison.plan import NAMES
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.report import figures
from horovod_dpsgd.report.runs import grouped
from horovod_dpsgd.report.table import markdown, median_and_range

Result = dict[str, Any]  # a line of a results file: the fields of a `PlannedRun`, and what was measured


def share_of_batches(result: Result) -> float:
    """Return the batches that went into the model, in % of those that the hosts could compute if none died."""
    return float(100 * result["batches"][-1] * result["batch_seconds"] / (result["times"][-1] * sum(result["speeds"])))


def report(results: Sequence[Result], figure: Path) -> str:
    """Draw the figure, and return the table in Markdown. Raises DataError if there is nothing to show."""
    if not results or any("text" not in result for result in results):
        raise DataError(f"{figure.parent} holds no runs, or runs on MNIST: use `run` with another --output")
    columns = grouped(results, lambda result: result["situation"].replace("-", " "))
    _draw(columns, figure)
    methods = [method for method in NAMES if any(result["method"] == method for result in results)]

    def table(title: str, measure: Callable[[Result], float], digits: int) -> str:
        rows = [[NAMES[name], *(_cell(runs, name, measure, digits) for runs in columns.values())] for name in methods]
        return markdown([title, *columns], rows) + "\n"

    sources = sorted({f"{r['seconds']} s on {r['text']}, commit {r['commit']}, {r['machine']}" for r in results})
    return "\n".join(
        [
            table("Final held-out loss", lambda result: result["losses"][-1], 2),
            table("Throughput, %", share_of_batches, 0),
            "Throughput: the batches that went into the model, in % of what the hosts could compute without any pause.",
            f"Medians (ranges) over seeds {sorted({result['seed'] for result in results})}.",
            f"The machine's CPU load was {median_and_range([100 * r['cpu_load'] for r in results], 0)} %, and a "
            f"forward pass ended {median_and_range([r['late_ms'] for r in results], 1)} ms late on average.",
            f"Measured for {'; '.join(sources)}.",
        ]
    )


def _cell(column: list[Result], method: str, measure: Callable[[Result], float], digits: int) -> str:
    by_method = grouped(column, lambda result: result["method"])
    runs = by_method.get(method)
    if not runs:
        return "not measured"
    fewer = f", {len(runs)} of {most} seeds" if len(runs) < (most := max(map(len, by_method.values()))) else ""
    return median_and_range([measure(run) for run in runs], digits) + fewer


def _draw(columns: dict[str, list[Result]], path: Path) -> None:
    """Draw the median loss over time, and the range of the seeds around it."""
    figure, grid = figures.panels(len(columns), figures.SMALL, one=(6.5, 3.4), share=True)
    styles = dict(zip(NAMES, [*figures.STYLES.values(), {}], strict=True))
    for axes, (title, column) in zip(grid, columns.items(), strict=True):
        for method, runs in grouped(column, lambda result: result["method"]).items():
            times = runs[0]["times"]
            losses = np.array([run["losses"] for run in runs])
            (line,) = axes.plot(times, np.median(losses, 0), label=NAMES[method], **styles[method])
            axes.fill_between(times, losses.min(0), losses.max(0), color=line.get_color(), alpha=0.15, linewidth=0)
        axes.set(title=title, xlabel="seconds", ylabel="held-out loss" if axes is grid[0] else "")
    figures.legend_above(figure, grid)
    figure.savefig(path, dpi=130)
