"""All experiments by name, and the table that `reproduce.py list` prints."""

import re
from pathlib import Path

from benchmarks.paper import asr, cv, first_comparison, landscapes, mixing, mnist, nlp, pretrained, runtime
from benchmarks.paper.experiment import Experiment

SUBJECTS = (first_comparison, cv, asr, nlp, landscapes, mixing, runtime, pretrained, mnist)
EXPLAINED = (
    "5 seeds: on two cores, about how long training takes, by the runs kept in results/ (a guess where none are);\n"
    "starting the learners, mostly 16, comes on top. runs: of one seed, here / with --scale paper, some shared.\n"
    "result: the folder below results/ that holds NAME.md."
)


def _place(experiment: Experiment) -> tuple[bool, str, int]:
    """Figures and tables come first, by their numbers in the paper."""
    numbered = re.match(r"(figure|table)-(\d+)", experiment.name)
    return (False, numbered[1], int(numbered[2])) if numbered else (True, "", 0)


ROWS: list[Experiment] = [row for subject in SUBJECTS for row in subject.EXPERIMENTS]
EXPERIMENTS = {row.name: row for row in sorted(ROWS, key=_place)}


def listing(results: Path) -> str:
    """Return a line for each experiment: its time, number of runs, folder of results and subject."""
    lines = [("name", "5 seeds", "runs", "result", "what")]
    for name, experiment in EXPERIMENTS.items():
        base = experiment.results or experiment.runs
        folders = [folder for folder in (base, f"{base}-paper") if (results / folder / f"{name}.md").exists()]
        runs = f"{len(experiment.jobs('cpu', [0])):2} / {len(experiment.jobs('paper', [0])):2}"
        lines.append((name, experiment.cost, runs, ", ".join(folders) or "-", experiment.description))
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    rows = ["  ".join(map(str.ljust, line, widths, strict=True)).rstrip() for line in lines]
    return "\n".join([*rows, "", EXPLAINED])
