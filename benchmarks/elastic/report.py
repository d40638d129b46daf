"""The tables and the figures of `python -m benchmarks.elastic`."""

from pathlib import Path

from benchmarks.comparison.plan import NAMES
from benchmarks.comparison.report import report as compared
from benchmarks.comparison.report import spread
from benchmarks.comparison.runs import read
from horovod_dpsgd.errors import DataError

__all__ = ["report", "spread"]


def report(folder: Path) -> str:
    """Draw the figures, and return the tables in Markdown. Raises DataError if nothing was measured."""
    results = {what: read(folder / f"{what}-runs.jsonl") for what in ("deaths", "stragglers", "cost")}
    parts = [compared(results[what], folder / f"{what}.png") for what in ("deaths", "stragglers") if results[what]]
    ms: dict[str, list[float]] = {}
    for result in results["cost"]:  # the first snapshot ends the warm-up
        seconds, steps = (result[key][-1] - result[key][1] for key in ("times", "job_steps"))
        ms.setdefault(f"{result['width']} | {NAMES[result['method']]}", []).append(1000 * seconds / max(1, steps))
    if ms:
        rows = (f"| {name} | {spread(values, 1)} |" for name, values in sorted(ms.items()))
        parts.append("\n".join(["| width of the network | | ms a step |", "|---|---|---|", *rows]))
    if not parts:
        raise DataError(f"{folder} holds no measurement")
    return "\n\n".join(parts)
