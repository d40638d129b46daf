"""Write a table of stacked runs: a row per setting, a column per algorithm, with the last held-out loss in each cell.

    python -m benchmarks.measurements.stacked.summary map.jsonl > map.md
    python -m benchmarks.measurements.stacked.summary map.jsonl --over lr --figure map.png --level chance=8.51 > map.md

Cells have the median over seeds, and in brackets the range. Runs that ended in NaN or infinity diverged: they count
as the worst loss in the median, and are not in the range. The figure has a panel for each combination of the other
varied values, with a dot for each run and a line through the medians. Lost runs are crosses at the upper edge. Thin
horizontal lines show the levels given by --level.
"""

import argparse
import json
import math
from collections import defaultdict
from collections.abc import Sequence
from itertools import cycle
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.paper.tables import draw_runs, name_places
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.report import figures, table
from horovod_dpsgd.report.runs import UNCOMPARED
from horovod_dpsgd.system import text_files
from horovod_dpsgd.terminal.command_line import OneLineParser, amount

Varied = tuple[tuple[str, str], ...]
Cells = dict[Varied, dict[str, list[float]]]  # losses by varied values (without the seed) and algorithm


def main() -> None:
    p = OneLineParser("python -m benchmarks.measurements.stacked.summary", description=__doc__)
    p.add_argument("map", type=Path, metavar="MAP.jsonl", help="the output of benchmarks.measurements.stacked")
    p.add_argument("--over", default="lr", metavar="KEY", help="the varied key on the figure's x axis (default: lr)")
    p.add_argument("--figure", type=Path, metavar="FILE", help="draw FILE.png and FILE.svg")
    p.add_argument(
        "--level",
        type=level,
        action="append",
        default=[],
        metavar="NAME=LOSS",
        help="a loss to mark in the figure; may be repeated",
    )
    args = p.parse_args()
    try:
        losses = cells([json.loads(line) for line in text_files.lines(args.map) if line.strip()])
    except (ValueError, UserError) as error:
        p.error(f"{args.map}: {error}")
    if args.figure:
        if not losses or not all(_sortable(dict(varied).get(args.over, ""))[0] < math.inf for varied in losses):
            p.error(f"--over {args.over}: not every run of {args.map} has a number for it")
        figures.save(figure(losses, args.over, args.level), args.figure)
    print(markdown(losses))


def cells(lines: Sequence[dict[str, Any]]) -> Cells:
    """Return the losses in the output of stacked runs, with infinity for all that are not finite.

    Raises UserError if two runs of a cell have the same seed, or differ in more than the seed.
    """
    losses: Cells = defaultdict(lambda: defaultdict(list))
    settings: dict[tuple[Varied, str], dict[str, dict[str, Any]]] = defaultdict(dict)  # by seed
    for line in lines:
        varied = {key: value for key, value in line["varied"].items() if key not in ("algo", "seed")}
        algo = line["varied"].get("algo") or line["recipe"]["algo"]
        _check_same_settings(line, settings[tuple(varied.items()), algo])
        loss = list(line["heldout_losses"].values())[-1]
        losses[tuple(varied.items())][algo].append(loss if math.isfinite(loss) else math.inf)
    return dict(sorted(losses.items(), key=lambda item: [_sortable(value) for _, value in item[0]]))


def _check_same_settings(line: dict[str, Any], before: dict[str, dict[str, Any]]) -> None:
    """Check a run against the other runs of its cell.

    Args:
        before: Their settings by seed, to which this run's are added.
    """
    seed = line["varied"]["seed"]
    settings = {"learners": line["learners"]} | {k: v for k, v in line["recipe"].items() if k not in UNCOMPARED}
    for other in before.values():
        different = [key for key in settings.keys() & other.keys() if settings[key] != other[key]]
        if different:
            raise UserError(
                f"runs with {line['varied']} differ in {', '.join(sorted(different))}, which was not varied"
            )
    if seed in before:
        raise UserError(f"there are two runs with {line['varied']}")
    before[seed] = settings


def markdown(cells: Cells) -> str:
    keys = list(dict.fromkeys(key for varied in cells for key, _ in varied))
    rows = [
        [*(dict(varied).get(key, "") for key in keys), *(_cell(row.get(algo, [])) for algo in _algorithms(cells))]
        for varied, row in cells.items()
    ]
    return table.markdown([*keys, *_algorithms(cells)], rows)


def _algorithms(cells: Cells) -> list[str]:
    return list(dict.fromkeys(algo for row in cells.values() for algo in row))


def _cell(losses: Sequence[float]) -> str:
    if not losses:
        return "-"
    diverged = sum(not math.isfinite(loss) for loss in losses)
    text = "diverged" if diverged == len(losses) else table.median_and_range(losses, 3)
    return text + (f", {diverged} of {len(losses)} diverged" if diverged and len(losses) > 1 else "")


def _sortable(value: str) -> tuple[float, str]:
    try:
        return float(value), ""
    except ValueError:
        return math.inf, value


# ---- figure ----

AXES = {"lr": "learning rate", "warmup": "warm-up steps", "batch_size": "global batch"}
TOO_FAR_APART = 3  # ratio of the largest to the smallest loss in a panel, above which its axis is logarithmic


def level(text: str) -> tuple[str, float]:
    """Parse "chance=8.51"."""
    name, _, loss = text.rpartition("=")
    if not name:
        raise argparse.ArgumentTypeError(f"{text!r} is not NAME=LOSS")
    return name, amount(loss)


def figure(cells: Cells, over: str, levels: Sequence[tuple[str, float]] = ()) -> Figure:
    by_panel: dict[str, Cells] = defaultdict(dict)
    for varied, row in cells.items():
        by_panel[", ".join(f"{AXES.get(key, key)}: {value}" for key, value in varied if key != over)][varied] = row
    drawing, panels = figures.panels(len(by_panel))
    for axes, (title, of_panel) in zip(panels, by_panel.items(), strict=True):
        _draw(axes, of_panel, over)
        for (name, loss), line in zip(levels, cycle(figures.LINES)):
            axes.axhline(loss, color="0.5", linewidth=0.8, linestyle=line, zorder=0, label=name)
        axes.set(xlabel=AXES.get(over, over), ylabel="held-out loss", title=title)
        axes.legend(fontsize="x-small")
    return drawing


def _name(algo: str) -> str:
    """Return "SSGD*" for "ssgd-star"."""
    name, space, settings = algo.partition(" ")
    return name.upper().replace("-STAR", "*") + space + settings


def _draw(axes: Axes, cells: Cells, over: str) -> None:
    for algo in _algorithms(cells):
        losses: dict[float, list[float]] = defaultdict(list)
        for varied, row in cells.items():
            if algo in row:
                losses[float(dict(varied)[over])] += row[algo]
        style = figures.STYLES.get(algo, {"color": "black"})  # black also for one with settings, beside the plain one
        draw_runs(axes, losses, _name(algo), style)
        diverged = [x for x, values in losses.items() for loss in values if math.isinf(loss)]
        if diverged:  # an empty plot with this transform would distort the layout
            at_edge = axes.get_xaxis_transform()
            axes.plot(diverged, np.ones(len(diverged)), "x", color=style["color"], transform=at_edge, clip_on=False)
    name_places(axes, {float(place): place for place in (dict(varied)[over] for varied in cells)})
    of_all = [loss for row in cells.values() for losses in row.values() for loss in losses if math.isfinite(loss)]
    if of_all and max(of_all) > TOO_FAR_APART * min(of_all) > 0:
        axes.set_yscale("log")
        for which in (axes.yaxis.set_major_formatter, axes.yaxis.set_minor_formatter):
            which("{x:g}")


if __name__ == "__main__":
    main()
