"""The first comparison to make: a minute a seed, at a rate at which SSGD fails for most seeds and DPSGD for none."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.paper.cells import DPSGD, SSGD, Method
from benchmarks.paper.experiment import Experiment, Scale
from benchmarks.paper.launch import Job, Loaded
from horovod_dpsgd.report import figures, table
from horovod_dpsgd.report.runs import Run

if TYPE_CHECKING:
    from matplotlib.figure import Figure

LEARNERS = 8
DEMO_SEEDS = range(3)
LEARNT = 20.0  # per cent of held-out errors. Runs that fail are near 90


def jobs(_scale: Scale, seeds: Sequence[int]) -> list[Job]:
    return [_job(method, seed) for seed in seeds for method in (SSGD, DPSGD)]


def _job(method: Method, seed: int) -> Job:
    arguments = ("--recipe", "mnist-deep", *method.arguments, "--seed", str(seed), "--checkpoint-every", "0")
    return Job(f"{method.file_name}-seed{seed}", "benchmarks/cv/train.py", LEARNERS, arguments)


def report(_scale: Scale, loaded: Loaded, folder: Path) -> str:
    by_method = {method: [run for run in loaded.runs if run.result["algo"] == method.style] for method in (SSGD, DPSGD)}
    figures.save(_figure(by_method), folder / "first-comparison")
    rows = [
        [method.label, str(len(runs)), str(_learnt(runs)), table.median_and_range([run.error_percent for run in runs])]
        for method, runs in by_method.items()
    ]
    header = ["algorithm", "seeds", "learnt the digits", "held-out error %, median (range)"]
    return f"{table.markdown(header, rows)}\n\n![training loss of each seed](first-comparison.png)"


def _learnt(runs: Sequence[Run]) -> int:
    return sum(run.error_percent < LEARNT for run in runs)


def _figure(by_method: dict[Method, list[Run]]) -> Figure:
    """Draw the training loss of every seed. A cross is where a run was given up, as its loss was not a number."""
    figure, grid = figures.panels(len(by_method), figures.SMALL)
    for axes, (method, runs) in zip(grid, by_method.items(), strict=True):
        color = figures.STYLES[method.style]["color"]
        for run in runs:
            steps, losses = run.curve("train_loss")
            axes.plot(steps, losses, color=color, linewidth=1.2, alpha=0.7)
            if run.result["diverged"]:
                axes.plot(steps[-1], 2.3, "x", color=color, markersize=7)
        axes.set(xlabel="step", ylabel="training loss", ylim=(0, 3), xlim=(0, None))
        axes.set_title(f"{method.label}: {_learnt(runs)} of {len(runs)} seeds learn", fontsize="medium")
    return figure


EXPERIMENT = Experiment(
    "digits: SSGD fails for most seeds, DPSGD for none",
    "2 min",
    jobs,
    report,
    "first-comparison",
    demo=lambda: jobs("cpu", DEMO_SEEDS),
)
