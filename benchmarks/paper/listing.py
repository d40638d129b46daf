"""The table that `reproduce.py list` prints."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

from benchmarks.paper.experiment import Experiment

KINDS = ("figure", "table")  # these come first


def in_order(experiments: Mapping[str, Experiment]) -> dict[str, Experiment]:
    """Sort figures and tables by their numbers in the paper. The others follow in the given order."""
    return dict(sorted(experiments.items(), key=lambda item: _place(item[0])))


def text(experiments: Mapping[str, Experiment], results: Path) -> str:
    """Return a line for each experiment: its time, number of runs, folder of results and subject."""
    lines = [("name", "5 seeds", "runs", "result", "what")]
    for name, experiment in experiments.items():
        folders = ", ".join(_results(name, experiment, results)) or "-"
        lines.append((name, experiment.cost, _runs(experiment), folders, experiment.what))
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    rows = ["  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip() for line in lines]
    return "\n".join([*rows, "", EXPLAINED])


EXPLAINED = (
    "5 seeds: on two cores, about how long training takes, by the runs kept in results/ (a guess where none are);\n"
    "starting the learners, mostly 16, comes on top. runs: of one seed, here / with --scale paper, some shared.\n"
    "result: the folder below results/ that holds NAME.md."
)


def _place(name: str) -> tuple[int, int, str]:
    kind, _, number = name.partition("-")
    digits = re.match(r"\d+", number)
    if kind not in KINDS or digits is None:
        return len(KINDS), 0, ""
    return KINDS.index(kind), int(digits[0]), number


def _runs(experiment: Experiment) -> str:
    return " / ".join(str(len(experiment.jobs(scale, [0]))).rjust(2) for scale in ("cpu", "paper"))


def _results(name: str, experiment: Experiment, results: Path) -> list[str]:
    """Return the folders that hold a report, of either scale."""
    base = experiment.results or experiment.runs
    return [folder for folder in (base, f"{base}-paper") if (results / folder / f"{name}.md").exists()]
