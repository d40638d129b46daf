"""The first comparison to make: a minute a seed, at a rate at which SSGD fails far more often than DPSGD.

python -m benchmarks.paper.first_comparison FILE.jsonl      # its table and FILE.png, of stacked runs
"""

import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from matplotlib.figure import Figure

from benchmarks.paper.cells import BOTH, Cell, Net
from benchmarks.paper.experiment import Experiment, Outcomes, by_result, seed_by_seed
from horovod_dpsgd.report import figures, table
from horovod_dpsgd.report.runs import Run
from horovod_dpsgd.terminal.command_line import OneLineParser

MAX_ERROR_PERCENT = 20.0  # percent of held-out errors. Runs that fail are near 90
DEEP = Net("mlp", "cv", "mnist-deep", ("--checkpoint-every", "0"))
CELLS = [Cell(DEEP, method, 8, folder_name=method.style) for method in BOTH]


class Seed(NamedTuple):
    """A run's training losses by step, and its held-out error in percent.

    Attributes:
        stopped: It ended before the last step.
    """

    steps: np.ndarray
    losses: np.ndarray
    error: float
    stopped: bool


def _compared(by_algo: Mapping[str, Sequence[Seed]]) -> tuple[str, Figure]:
    """Return the table, and a figure of the training loss of every seed. A cross is where a run stopped early."""
    figure, grid = figures.panels(len(by_algo), figures.SMALL)
    rows = []
    for axes, (algo, seeds) in zip(grid, by_algo.items(), strict=True):
        color = figures.STYLES[algo]["color"]
        learned = sum(seed.error < MAX_ERROR_PERCENT for seed in seeds)
        for seed in seeds:
            axes.plot(seed.steps, seed.losses, color=color, linewidth=1.2, alpha=0.7)
            if seed.stopped:
                axes.plot(seed.steps[-1], 2.3, "x", color=color, markersize=7)
        axes.set(xlabel="step", ylabel="training loss", ylim=(0, 3), xlim=(0, None))
        axes.set_title(f"{algo.upper()}: {learned} of {len(seeds)} seeds learn", fontsize="medium")
        rows.append(
            [algo.upper(), str(len(seeds)), str(learned), table.median_and_range([seed.error for seed in seeds])]
        )
    return table.markdown(["algorithm", "seeds", "learnt the digits", "held-out error %, median (range)"], rows), figure


def _of_learners(run: Run) -> Seed:
    return Seed(*run.curve("train_loss"), run.error_percent, run.result["diverged"])


def _of_stack(line: Mapping[str, Any]) -> Seed:
    """Return means over as many steps as real learners log, up to the first that is not a number."""
    every = line["recipe"]["log_every"]
    losses = line["train_losses"]
    means = np.array([np.mean(losses[first : first + every]) for first in range(0, len(losses), every)])
    means = means[: np.isfinite(means).sum() + 1]
    stopped = not np.isfinite(means[-1])
    error = math.nan if stopped else line["heldout_error_percents"][str(len(losses))]
    return Seed(every * np.arange(1, len(means) + 1), means, error, stopped)


def _report(outcomes: Outcomes) -> list[str]:
    text, figure = _compared({cell.name: list(map(_of_learners, runs)) for cell, runs in outcomes.runs.items()})
    return [text, outcomes.shown(figure, "training loss of each seed")]


EXPERIMENTS = [
    Experiment(
        "first-comparison",
        "first-comparison",
        "2 min",
        "digits: SSGD fails far more often than DPSGD",
        _report,
        CELLS,
        demo=seed_by_seed(CELLS, "cpu", range(3)),
        key_columns=by_result,
    ),
]


def main() -> None:
    parser = OneLineParser(description=__doc__)
    parser.add_argument("file", type=Path, metavar="FILE.jsonl")
    file = parser.parse_args().file
    by_algo: dict[str, list[Seed]] = {cell.name: [] for cell in CELLS}
    try:
        for line in map(json.loads, file.read_text().splitlines()):
            by_algo[line["recipe"]["algo"]].append(_of_stack(line))
    except (OSError, ValueError, KeyError) as error:
        parser.error(f"{file} holds no stacked runs of ssgd and dpsgd: {error!r}")
    text, figure = _compared(by_algo)
    figures.save(figure, file.with_suffix(".png"))
    print(text)


if __name__ == "__main__":
    main()
