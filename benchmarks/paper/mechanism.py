"""Where does DPSGD's gain come from? Each possible cause by itself, on the three tasks, where SSGD suffers.

DPSGD differs from SSGD in three things: learners have weights of their own, each has optimizer moments of its own, and
the gradient is applied after mixing (eq. 2), not before. The methods here have them in all combinations that exist:

    method                                     weights    moments    update
    SSGD                                       equal      equal      -
    DPSGD, complete, mixed after the update    equal      own        before mixing
    DPSGD, complete                            differ     own        after mixing
    DPSGD, pairs, mixed after the update       differ     own        before mixing
    DPSGD, pairs                               differ     own        after mixing

A learner's own Adam divides by the noise of a small batch, so that its steps are shorter than SSGD's. On the text, SSGD
at lower rates shows whether shorter steps are enough.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from benchmarks.paper import cells, mixing, tables
from benchmarks.paper.cells import SSGD, Cell, Method
from benchmarks.paper.experiment import Experiment, Line, Scale
from benchmarks.paper.launch import Loaded
from benchmarks.paper.tables import LOSS, Outcomes
from horovod_dpsgd.report import figures, table
from horovod_dpsgd.report.runs import Run

if TYPE_CHECKING:
    from matplotlib.figure import Figure

METHODS = (SSGD, mixing.COMPLETE_AFTER, mixing.COMPLETE, mixing.PAIRS_AFTER, mixing.PAIRS)
LOWER_RATES = tuple(Method(f"SSGD, rate {lr}", (*SSGD.arguments, "--lr", lr), "ssgd") for lr in ("0.003", "0.0015"))
CELLS: tuple[Cell, ...] = (
    *(mixing.mnist("1", method) for method in METHODS),
    *(mixing.text(25, method) for method in (*METHODS, *LOWER_RATES)),
    *(mixing.images(16, method) for method in METHODS),
)


def report(_scale: Scale, loaded: Loaded, folder: Path) -> str:
    outcomes = Outcomes(CELLS, loaded.runs)
    figures.save(_figure(outcomes), folder / "mechanism")
    rows = [
        [cell.net.label, ", ".join(map(" ".join, cell.row)), cell.method.label, str(len(runs)), LOSS.cell(runs)]
        for cell, runs in outcomes.runs.items()
        if runs
    ]
    header = ["network", "place", "method", "runs", "held-out loss"]
    return f"{LOSS.heading}\n\n{table.markdown(header, rows)}\n\n![held-out loss by method](mechanism.png)"


def _figure(outcomes: Outcomes) -> Figure:
    """Draw a panel for each network that has runs, with a line for each method: its runs, and their median."""
    by_net = {net: {cell: runs for cell, runs in outcomes.of(net).items() if runs} for net in outcomes.nets}
    by_net = {net: rows for net, rows in by_net.items() if rows}
    drawing, panels = figures.panels(len(by_net))
    for axes, (net, rows) in zip(panels, by_net.items(), strict=True):
        for at, (cell, runs) in enumerate(rows.items()):
            losses = [LOSS.of(run) for run in runs]
            color = figures.STYLES[cell.method.style]["color"]
            axes.plot(losses, [at] * len(losses), "o", color=color, markersize=4, alpha=0.6)
            axes.plot(np.median(losses), at, "|", color=color, markersize=16, markeredgewidth=2)
        labels = [cell.method.label.replace(", mixed", ",\nmixed") for cell in rows]
        axes.set_yticks(range(len(rows)), labels, fontsize="small")
        axes.invert_yaxis()
        axes.set(xlabel=LOSS.name, title=net.label)
    return drawing


def about(_scale: Scale, run: Run) -> Line:
    return tables.about(CELLS, run)


EXPERIMENT = Experiment(
    "where DPSGD's gain comes from: weights, moments, order",
    "2 h",
    lambda _scale, seeds: cells.jobs(CELLS, seeds),
    report,
    "mixing",
    needs_data=("cpu", "paper"),
    about=about,
)
