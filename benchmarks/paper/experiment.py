"""The description of a table or figure, from which `reproduce.py` runs it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from benchmarks.paper.launch import Job, Loaded
from horovod_dpsgd.report import table
from horovod_dpsgd.report.runs import Run

Scale = Literal["cpu", "paper"]
Line = Mapping[str, object]  # a line of a CSV: values by column


def by_method(_scale: Scale, run: Run) -> Line:
    """Return the columns that name a run, for experiments whose runs differ only in the algorithm."""
    return {"network": run.result["model"], "method": run.label}


@dataclass(frozen=True)
class Experiment:
    """A table or figure of the paper.

    cost: time of five seeds at CPU scale, on two cores. jobs: all runs, for a scale and seeds; experiments that use the
    same name for a run share it. report: writes figures to a folder, and returns the tables as Markdown. runs: the
    folder below --runs for run folders, and below results/; experiments that share runs share it. results: the folder
    below results/, if it is another. demo: the jobs of a short demonstration. about: the columns of the CSV that name a
    run. paper: the paper's numbers, as lines of the CSV.
    """

    what: str
    cost: str
    jobs: Callable[[Scale, Sequence[int]], list[Job]]
    report: Callable[[Scale, Loaded, Path], str]
    runs: str
    needs_data: Collection[Scale] = ()  # --data-dir, where the recipe's data set cannot be fetched
    demo: Callable[[], list[Job]] | None = None
    results: str = ""
    about: Callable[[Scale, Run], Line] = by_method
    paper: Sequence[Line] = ()

    def csv(self, scale: Scale, runs: Sequence[Run]) -> str:
        """Return the numbers behind the report: a line for each run, and for each known number of the paper."""
        ours: list[Line] = [{"source": run.folder.name, **self.about(scale, run), **table.of_run(run)} for run in runs]
        return table.csv_text([*ours, *({"source": "paper", **line} for line in self.paper)])
