"""Write runs as a Markdown table, with the median and range over the seeds."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Literal

import numpy as np

from horovod_dpsgd.report.compared import Comparison
from horovod_dpsgd.report.runs import Run, resource_measures

SHOWN = ("learners", "batch_size", "lr")  # keys that have columns of their own, and so are not part of names
Columns = Mapping[str, Callable[[Sequence[Run]], str]]  # by heading, a function that makes the cell of a row's runs
COLUMNS: Columns = {
    "learners": lambda group: str(group[0].result["learners"]),
    "batch": lambda group: str(group[0].result["global_batch"]),
    "lr": lambda group: f"{group[0].result['lr']:g}",
    "runs": lambda group: str(len(group)),
    "diverged": lambda group: str(sum(run.result["diverged"] for run in group)),
    "held-out error %": lambda group: median_and_range([run.error_percent for run in group]),
    "held-out loss": lambda group: median_and_range([run.heldout_loss for run in group], 4),
}


def comparison(runs: Iterable[Run], extra: Columns | None = None) -> str:
    """Return a table with one row for all runs that differ only in the seed.

    Args:
        extra: More columns.
    """
    return _by_setting(runs, {**COLUMNS, **(extra or {})}, known=SHOWN)


def resources(runs: Sequence[Run]) -> str:
    """Return a table of where the time went, or "" if no run has measured that."""

    def cell(value_of: Callable[[Run], float], group: Sequence[Run]) -> str:
        return median_and_range(list(filter(np.isfinite, map(value_of, group))), 1)

    columns = {heading: partial(cell, value_of) for heading, value_of in resource_measures(runs).items()}
    return _by_setting(runs, columns, known=()) if columns else ""


def _by_setting(runs: Iterable[Run], columns: Columns, known: tuple[str, ...]) -> str:
    compared = Comparison(list(runs))
    rows = []
    for setting in compared.settings:
        name = replace(setting, condition=compared.condition(setting.runs[0], known=known)).name
        rows.append([name, *(cell(setting.runs) for cell in columns.values())])
    return markdown(["algorithm", *columns], rows)


def measure(key: str, group: Sequence[Run]) -> str:
    """Return a held-out measure of the runs that have it, as a cell for `extra`."""
    return median_and_range([run.heldout(key) for run in group if key in run.result["heldout"]])


def samples(group: Sequence[Run]) -> str:
    """Return how many samples were trained on, as a cell for `extra`. Results of older versions do not tell."""
    return median_and_range([run.result["samples"] for run in group if "samples" in run.result], 0)


def step_milliseconds(group: Sequence[Run]) -> str:
    """Return the median time of a step, as a cell for `extra`. It is only comparable on an otherwise idle machine."""
    times = (1e3 * run.step_seconds for run in group)
    return median_and_range(list(filter(np.isfinite, times)), 1)


def markdown(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a Markdown table whose columns are aligned in plain text too."""
    widths = [max(map(len, column)) for column in zip(header, *rows, strict=True)]
    lines = [header, ["-" * width for width in widths], *rows]
    return "\n".join("| " + " | ".join(map(str.ljust, line, widths, strict=True)) + " |" for line in lines)


def median_and_range(values: Sequence[float], digits: int = 2, kind: Literal["f", "g"] = "f") -> str:
    """Return "2.71 (2.64 - 2.93)"; for one value the median alone, and "-" if no value is finite.

    A value that is not finite is from a diverged run and counts as worst: if it is the median, the text is "diverged
    (2.64 - 2.93)".

    Args:
        digits: Decimals, or with kind "g" significant digits.
    """
    summary = median_low_high(values)
    if summary is None:
        return "-"
    median, low, high = (f"{value:.{digits}{kind}}" if np.isfinite(value) else "diverged" for value in summary)
    return median if len(values) == 1 else f"{median} ({low} - {high})"


def median_low_high(values: Sequence[float]) -> tuple[float, float, float] | None:
    """Return the median, and the least and greatest finite value. None if no value is finite.

    For the median, values that are not finite count as infinite.
    """
    finite = [value for value in values if np.isfinite(value)]
    if not finite:
        return None
    diverged = [np.inf] * (len(values) - len(finite))
    return float(np.median([*finite, *diverged])), min(finite), max(finite)
