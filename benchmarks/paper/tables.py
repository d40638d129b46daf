"""The kinds of report that experiments share: where each algorithm stops converging, and its curves."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.paper.cells import Cell
from benchmarks.paper.experiment import Outcomes
from horovod_dpsgd.report import figures, table
from horovod_dpsgd.report.compared import Comparison
from horovod_dpsgd.report.runs import Run

TOP5 = "top5_error_percent"


@dataclass(frozen=True)
class Measure:
    """The result of a run, as tables and figures show it."""

    name: str
    of: Callable[[Run], float]  # a number for every run, also for one without a finite loss
    heading: str  # of a table
    more_is_better: bool
    learned: Callable[[Run], float]  # how far the run has come from guessing
    caption: str
    metric: str  # as runs log it: of an accuracy, the error

    def cell(self, runs: Sequence[Run]) -> str:
        """Return "61.20 (60.02 - 63.11)", with the number of collapsed runs if there are any; "-" without runs."""
        if not runs:
            return "-"
        collapsed = sum(run.result["diverged"] for run in runs)
        text = table.median_and_range([self.of(run) for run in runs])
        if self is ACCURACY and all(TOP5 in run.result["heldout"] for run in runs):  # as in Tables 1 and 3
            top5 = [np.nan_to_num(100 - run.heldout(TOP5), nan=5 * _guessing(run)) for run in runs]
            text += f" / top-5 {table.median_and_range(top5)}"
        return text + (f", {collapsed} of {len(runs)} collapsed" if collapsed else "")

    def with_best_noise(self, groups: Sequence[list[Run]]) -> list[Run]:
        """Return the runs of all groups, but of SSGD* only those of the group with the best median."""
        noisy = [group for group in groups if group[0].result["algo"] == "ssgd-star"]
        sign = -1 if self.more_is_better else 1
        best = min(noisy, key=lambda group: sign * float(np.median([self.of(run) for run in group])), default=None)
        return [run for group in groups if group is best or group not in noisy for run in group]

    def over_steps(self, of: Mapping[str, Sequence[Run]]) -> Figure:
        """Draw the curves of runs, with a panel for each title, as Figures 1, 3, 9 and 10."""
        panels = [figures.Panel(Comparison(runs).settings, self.metric, self.name, title) for title, runs in of.items()]
        drawing = figures.curves(panels)
        if self.more_is_better:
            for axes in drawing.axes:
                axes.yaxis.set_major_formatter(lambda error, _position: f"{100 - error:g}")
                axes.invert_yaxis()
        return drawing


def _accuracy(run: Run) -> float:
    return 100 - run.error_percent if math.isfinite(run.error_percent) else _guessing(run)


def _guessing(run: Run) -> float:
    """Return the accuracy of guessing a class, in percent."""
    return 100 / math.exp(run.result["chance_loss"])


def _loss(run: Run) -> float:
    return run.heldout_loss if math.isfinite(run.heldout_loss) else math.inf


# At w_a. A run without a finite loss counts with the accuracy of guessing, or with an infinite loss.
ACCURACY = Measure(
    "held-out accuracy %",
    _accuracy,
    "Held-out accuracy of the averaged model, %, median (range):",
    more_is_better=True,
    learned=lambda run: _accuracy(run) - _guessing(run),
    caption="accuracy",
    metric="heldout_error_percent",
)
LOSS = Measure(
    "held-out loss",
    _loss,
    "Held-out loss of the averaged model, median (range):",
    more_is_better=False,
    learned=lambda run: run.result["chance_loss"] - _loss(run),
    caption="held-out loss",
    metric="heldout_loss",
)


def results_table(outcomes: Outcomes, measure: Measure) -> str:
    """Return a table with a line for each network and row, and a column for each method."""
    lines = []
    for net, row in dict.fromkeys((cell.net, cell.row) for cell in outcomes.runs):
        by_method = {cell.method: runs for cell, runs in outcomes.of(net).items() if cell.row == row}
        lr = next((f"{run.result['lr']:g}" for runs in by_method.values() for run in runs), "-")
        line = [net.label, *(entry for _, entry in row), lr]
        lines.append(line + [measure.cell(by_method.get(method, [])) for method in outcomes.methods])
    headings = [heading.replace("rate", "lr scale") for heading, _ in next(iter(outcomes.runs)).row]
    return table.markdown(["network", *headings, "lr", *(method.label for method in outcomes.methods)], lines)


LIMITS = (
    "{limit} up to which no run fails. A run fails if it collapses, or improves on guessing by less than half as much "
    "as the network's best run:"
)


def limits_table(outcomes: Outcomes, measure: Measure, harder_upwards: bool = True) -> str:
    """Return a table with a line for each network: the hardest rate, batch or warm-up at which each method still works.

    That is the last at which no run failed, nor at any easier one. A run failed if it collapsed, or learned less than
    half as much as the network's best run. Baselines do not count.

    Args:
        harder_upwards: Larger is harder, as for rates; for warm-ups shorter is harder.
    """
    lines = []
    for net in outcomes.nets:
        best = max((measure.learned(run) for runs in outcomes.of(net).values() for run in runs), default=0.0)
        limits = [_limit(outcomes.of(net, method), harder_upwards, measure, best / 2) for method in outcomes.methods]
        lines.append([net.label, *limits])
    return table.markdown(["network", *(method.label for method in outcomes.methods)], lines)


def _limit(cells: dict[Cell, list[Run]], harder_upwards: bool, measure: Measure, least: float) -> str:
    stable = ""
    rungs = [cell for cell in cells if not cell.baseline]
    for cell in sorted(rungs, key=lambda cell: cell.x, reverse=not harder_upwards):
        if not cells[cell]:
            return stable or "-"
        if any(run.result["diverged"] or measure.learned(run) < least for run in cells[cell]):
            return f"{stable or 'none'} (not {cell.swept_value})"
        stable = cell.swept_value
    return f"{stable}, the last tried" if stable else "-"


def figure(outcomes: Outcomes, measure: Measure, xlabel: str) -> Figure:
    """Draw where each method stops converging: a panel for each network, a dot for each run, a line through medians."""
    drawing, panels = figures.panels(len(outcomes.nets), figures.SMALL)
    for axes, net in zip(panels, outcomes.nets, strict=True):
        for method in outcomes.methods:
            points = {cell.x: list(map(measure.of, runs)) for cell, runs in outcomes.of(net, method).items() if runs}
            if points:
                draw_runs(axes, points, method.label, figures.STYLES[method.style])
        name_places(axes, {cell.x: cell.swept_value for cell in outcomes.of(net)})
        axes.set(xlabel=xlabel, ylabel=measure.name)
        axes.set_title(figures.wrapped(net.label), fontsize="medium")
        if measure.more_is_better:
            axes.set_ylim(0, 1.05 * axes.get_ylim()[1])
    figures.legend_above(drawing, panels, "lines through medians, a dot for each run")
    return drawing


def name_places(axes: Axes, names: Mapping[float, str]) -> None:
    """Name places on the x axis, which is logarithmic unless one is 0. Names that would overlap are at an angle."""
    places = np.array(sorted(names))
    along = places
    if places[0] > 0:
        axes.set_xscale("log", base=2)
        along = np.log2(places)
    near = len(places) > 1 and np.diff(along).min() < np.ptp(along) / 12
    slant: dict[str, Any] = {"rotation": 45, "ha": "right", "rotation_mode": "anchor"} if near else {}
    axes.set_xticks(places, [names[x] for x in places], minor=False, **slant)


def draw_runs(axes: Axes, values: Mapping[float, Sequence[float]], label: str, style: Mapping[str, Any]) -> None:
    """Draw a dot for each run and a line through the medians.

    Args:
        values: The values of the runs, by place on the x axis.
    """
    places = sorted(values)
    axes.plot(places, [np.median(values[x]) for x in places], label=label, linewidth=1.8, **style)
    for x in places:
        axes.plot([x] * len(values[x]), values[x], ".", color=style["color"], markersize=5)


def sweep_report(measure: Measure, over: str, outcomes: Outcomes, limits: bool = True) -> Iterator[str]:
    """Report results over "rate", "batch size" or "warm-up".

    Args:
        limits: Also say up to where each method works.
    """
    is_rate = over != "warm-up"
    yield from (measure.heading, results_table(outcomes, measure))
    if limits:
        yield LIMITS.format(limit="The largest learning rate" if is_rate else "The shortest warm-up")
        yield limits_table(outcomes, measure, harder_upwards=is_rate)
    xlabel = "peak learning rate, in base rates" if is_rate else "warm-up, steps"
    yield outcomes.shown(figure(outcomes, measure, xlabel), f"{measure.caption} over {over}")


def best_noise(measure: Measure, outcomes: Outcomes) -> Iterator[str]:
    """Report, for each network, a table of all methods and a figure of their curves, with only the best of SSGD*."""
    for number, net in enumerate(outcomes.nets, 1):
        cells = outcomes.of(net)
        shown = measure.with_best_noise([runs for runs in cells.values() if runs])
        lines = [[cell.method.label, str(len(runs)), measure.cell(runs)] for cell, runs in cells.items()]
        yield f"{net.label}, {next(iter(cells)).place}:"
        yield table.markdown(["method", "runs", measure.name], lines)
        yield outcomes.shown(measure.over_steps({net.label: shown}), measure.name, f"-{number}" if number > 1 else "")


def curves(measure: Measure, outcomes: Outcomes) -> Iterator[str]:
    """Report the table of results, and a figure of the methods' curves with a panel for each line of the table."""
    panels: dict[str, list[Run]] = {}
    for cell, runs in outcomes.done.items():
        panels.setdefault(f"{cell.net.label}, {cell.place}", []).extend(runs)
    yield from (measure.heading, results_table(outcomes, measure))
    yield outcomes.shown(measure.over_steps(panels), f"{measure.caption} over steps")


errors = table.COLUMNS["held-out error %"]  # returns the cell for some runs: median and range
