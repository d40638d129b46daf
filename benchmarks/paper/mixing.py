"""Ways of mixing beside the paper's: less often, in part, after the update, with an outer optimizer. What of DPSGD's
gain do they keep, and for how many bytes?

On three tasks, each where SSGD suffers from its rate (or its short warm-up) and where it does not.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from benchmarks.paper import cells, cv, nlp, tables
from benchmarks.paper.cells import SSGD, Cell, Method, Net
from benchmarks.paper.experiment import Experiment, Line, Scale
from benchmarks.paper.launch import Loaded
from benchmarks.paper.tables import LOSS, Outcomes
from horovod_dpsgd.report import table
from horovod_dpsgd.report.runs import Run


def _way(label: str, *settings: str) -> Method:
    return Method(label, cells.dpsgd(*settings), "dpsgd")


AFTER = "mix_after_update=true"
PAIRS = _way("DPSGD, pairs", "topology=matching")
PAIRS_AFTER = _way("DPSGD, pairs, mixed after the update", "topology=matching", AFTER)
COMPLETE = _way("DPSGD, complete", "topology=complete")
COMPLETE_AFTER = _way("DPSGD, complete, mixed after the update", "topology=complete", AFTER)
OUTER = ("local_steps=10", AFTER, "outer_lr=0.7", "outer_momentum=0.5")


def methods(usual: Method, after: Method) -> tuple[Method, ...]:
    """Ways of mixing with the topology of `usual`, and `after`, which mixes after the update."""
    topology = usual.arguments[-1]
    return (
        SSGD,
        usual,
        after,
        _way("half of the way", topology, "mixing_strength=0.5"),
        _way("every 10th step", topology, "local_steps=10"),
        _way("every 10th step, outer optimizer", topology, *OUTER),
        Method("AD-PSGD", ("--algo", "adpsgd", "--set", "topology=matching"), "adpsgd"),
    )


MNIST = Net("MLP, MNIST", "benchmarks/cv/train.py", "mnist")
ON_THE_WAY = (0.25, 0.5)  # of the steps


def mnist(rate: str, method: Method) -> Cell:
    words = ("--lr", rate, "--eval-every", "375")
    return Cell(MNIST, method, 5, (("rate", rate),), float(rate), words)


def images(rate: float, method: Method) -> Cell:
    return cv.cell("cpu", cv.PLAIN, 1024, rate, method)


def text(warmup: int, method: Method) -> Cell:
    words = ("--warmup", str(warmup), "--eval-every", "100")
    return Cell(nlp.NETS["cpu"], method, nlp.LEARNERS, (("warm-up", str(warmup)),), warmup, words)


def _cells(task: str) -> list[Cell]:
    """At a place where SSGD suffers, and at one where it does not. MNIST's recipe has complete averaging."""
    if task == "mnist":
        return [mnist(rate, method) for rate in ("1", "0.1") for method in methods(COMPLETE, COMPLETE_AFTER)]
    if task == "cifar10":
        return [images(rate, method) for rate in (16, 4) for method in methods(PAIRS, PAIRS_AFTER)]
    return [text(warmup, method) for warmup in (25, 100) for method in methods(PAIRS, PAIRS_AFTER)]


def report(task: str, _scale: Scale, loaded: Loaded, _folder: Path) -> str:
    """Held-out loss on the way and at the end, and what a learner has sent for it."""
    rows = []
    for cell, runs in Outcomes(_cells(task), loaded.runs).runs.items():
        if runs:
            _, place = cell.row[-1]  # the last entry is what the task varies
            on_the_way = [table.median_and_range([loss_at(run, part) for run in runs]) for part in ON_THE_WAY]
            rows.append([place, cell.method.label, str(len(runs)), *on_the_way, LOSS.cell(runs), _megabytes(runs)])
    heading, _ = _cells(task)[0].row[-1]
    header = [
        heading,
        "method",
        "runs",
        "loss at 1/4 of the steps",
        "after 1/2",
        "at the end",
        "MB sent by a learner",
    ]
    words = f"{_cells(task)[0].net.label}: held-out loss of the learners' mean, median (range) over seeds."
    return f"{words}\n\n{table.markdown(header, rows)}"


def loss_at(run: Run, part: float) -> float:
    """The held-out loss that was last measured when so much of the run's steps were done."""
    steps, losses = run.curve("heldout_loss")
    before = losses[steps <= part * run.result["steps"]]
    return float(before[-1]) if len(before) else math.nan


def _megabytes(runs: Sequence[Run]) -> str:
    sent = [run.result["bytes_sent_per_step"] * run.result["steps"] / 1e6 for run in runs]
    return f"{max(sent):,.0f}"


def about(task: str, _scale: Scale, run: Run) -> Line:
    return tables.about(_cells(task), run)


def _experiment(task: str, cost: str) -> Experiment:
    return Experiment(
        f"{task}: ways of mixing, by loss and bytes sent",
        cost,
        lambda _scale, seeds: cells.jobs(_cells(task), seeds),  # the paper's scale is that of two cores here
        partial(report, task),
        "mixing",
        needs_data=() if task == "mnist" else ("cpu", "paper"),
        about=partial(about, task),
    )


EXPERIMENTS = {
    "mixing-mnist": _experiment("mnist", "1 h"),
    "mixing-cifar10": _experiment("cifar10", "4 h"),
    "mixing-novels": _experiment("novels", "4 h"),
}
