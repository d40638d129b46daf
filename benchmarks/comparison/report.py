"""The table and the figure of the comparison."""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.comparison.plan import NAMES, TARGET_STEP
from horovod_dpsgd.errors import DataError

Result = dict[str, Any]  # a line of a results file: the fields of a `Run`, and what was measured
Cells = dict[str, dict[str, list[Result]]]  # by situation and method
ORDER = ("fast-network", "slow-link", "straggler", "all-at-once")


def loss_at_target_step(result: Result) -> float:
    """Return the mean loss within 10 % of `TARGET_STEP`, as a single snapshot is noisy. NaN if the run ended before."""
    steps = np.arange(TARGET_STEP * 9 // 10, TARGET_STEP * 11 // 10 + 1)
    return float(np.interp(steps, result["job_steps"], result["losses"], right=math.nan).mean())


def time_to(target: float, result: Result) -> float:
    """Return when the loss first reached the target, interpolated between two snapshots. Infinity if it never did."""
    times, losses = result["times"], result["losses"]
    for at in range(1, len(times)):
        if losses[at] <= target:
            return float(np.interp(target, [losses[at], losses[at - 1]], [times[at], times[at - 1]]))
    return math.inf


def report(results: Sequence[Result], figure: Path) -> str:
    """Draw the figure, and return the table in Markdown. Raises DataError if no run has a target."""
    undisturbed = [r for r in results if r["method"] == "ddp" and r["situation"] in ("fast-network", "reference")]
    targets = {r["seed"]: loss for r in undisturbed if math.isfinite(loss := loss_at_target_step(r))}
    shown = [r for r in results if r["seed"] in targets and r["situation"] != "reference"]
    if not shown:
        raise DataError(f"no seed has both a result and a run of undisturbed DDP of more than {TARGET_STEP} steps")
    cells: Cells = {}
    for r in sorted(shown, key=lambda r: (*ORDER, r["situation"]).index(r["situation"])):
        column = cells.setdefault(f"{r['situation'].replace('-', ' ')} ({r['seconds']} s)", {})
        column.setdefault(r["method"], []).append(r | {"time": time_to(targets[r["seed"]], r)})
    methods = [method for method in NAMES if any(method in column for column in cells.values())]
    _draw(cells, methods, figure)
    lines = [f"| | {' | '.join(cells)} |", "|---" * (len(cells) + 1) + "|"]
    for method in methods:
        lines.append(f"| {NAMES[method]} | {' | '.join(_cell(column, method) for column in cells.values())} |")
    sources = sorted({f"commit {r['commit']}, {r['machine']}" for r in shown})
    return "\n".join([
        *lines,
        "",
        f"Seconds to DDP's held-out loss of {spread(list(targets.values()), 3)}; then the loss at the time limit.",
        f"Medians (ranges) over seeds {', '.join(map(str, sorted(targets)))}. Bold: the lowest median time.",
        f"The machine's CPU load was {spread([100 * r['cpu_load'] for r in shown], 0)} %, and a batch ended "
        f"{spread([r['late_ms'] for r in shown], 1)} ms late on average.",
        f"Measured with {'; '.join(sources)}.",
    ])  # fmt: skip


def spread(values: Sequence[Any], digits: int, limit: float = math.inf) -> str:
    """Return the median and the range. limit: shown as a lower bound in place of infinity."""
    if not values:
        return ""
    numbers = np.median(values), min(values), max(values)
    median, low, high = (f"> {limit}" if number == math.inf else f"{number:.{digits}f}" for number in numbers)
    return median if len(values) == 1 or min(values) == math.inf else f"{median} ({low} - {high})"


def _cell(column: dict[str, list[Result]], method: str) -> str:
    if not (runs := column.get(method)):
        return "not measured"
    medians = {name: np.median([run["time"] for run in others]) for name, others in column.items()}
    mark = "**" if medians[method] == min(medians.values()) < math.inf else ""
    time = spread([run["time"] for run in runs], 0, runs[0]["seconds"])
    loss = np.median([run["losses"][-1] for run in runs])
    fewer = f" ({len(runs)} of {most} seeds)" if len(runs) < (most := max(map(len, column.values()))) else ""
    return f"{mark}{time}{mark}; {loss:.3f}{fewer}"


def _draw(cells: Cells, methods: list[str], path: Path) -> None:
    from horovod_dpsgd.report import figures  # not in the processes that fork learners

    figure, grid = figures.panels(len(cells))
    figure.set_size_inches(max(6, 2 + 2.3 * len(cells)), 1.2 + 0.36 * len(methods))
    for axes, (title, column) in zip(grid, cells.items(), strict=True):
        for method, runs in column.items():
            row, limit, times = methods.index(method), runs[0]["seconds"], [run["time"] for run in runs]
            median, color = np.median(times), figures.STYLES["dpsgd"]["color"] if method == "dpsgd" else "#888888"
            axes.barh(row, min(median, limit), color=color, alpha=1 if median <= limit else 0.3)
            axes.plot([t for t in times if t <= limit], [row for t in times if t <= limit], "k|", markersize=6)
            label = f"{median:.0f}" if median <= limit else f"> {limit}"
            axes.annotate(label, (min(max(times), limit), row), (4, 0), textcoords="offset points", va="center")
        axes.set_yticks(range(len(methods)), [NAMES[method] if axes is grid[0] else "" for method in methods])
        axes.set(title=title.partition(" (")[0], ylim=(len(methods) - 0.4, -0.6), xlim=(0, 1.25 * axes.get_xlim()[1]))
        axes.spines[["top", "right"]].set_visible(False)
    figure.supxlabel("seconds to DDP's held-out loss (bars: median, ticks: seeds; shorter is better)", size="medium")
    figure.savefig(path, dpi=130)
