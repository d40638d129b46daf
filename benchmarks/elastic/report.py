"""The tables and the figure of `python -m benchmarks.elastic`."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.report import figures

NAMES = {
    "asynchronous": "DPSGD, elastic and asynchronous",
    "torchrun": "DPSGD, a fixed group without faults",
    "elastic": "DPSGD, elastic",
    "ddp": "DDP, restarted by torchrun",
    "torchft": "torchft",
    "diloco": "torchft's DiLoCo",
}
STYLES = {"asynchronous": "adpsgd", "elastic": "dpsgd", "ddp": "ssgd", "torchft": "ssgd-star", "diloco": "ssgd-lamb"}
Runs = dict[str, list[dict[str, Any]]]  # by method, in the order of seeds


def report(folder: Path) -> str:
    """Draw the figures, and return the tables in Markdown. Raises DataError if nothing was measured."""
    tables = []
    if runs := runs_of(folder, "deaths"):
        _draw(runs, "step", "steps of the job", folder / "deaths.png")
        tables.append(_deaths(runs))
    if runs := runs_of(folder, "stragglers"):
        _draw(runs, "batches", "batches of all learners", folder / "stragglers.png")
        tables.append(_stragglers(runs))
    if runs := runs_of(folder, "cost"):
        tables.append(_cost(runs))
    if not tables:
        raise DataError(f"{folder} holds no measurement")
    return "\n\n".join(tables)


def runs_of(folder: Path, what: str) -> Runs:
    path = folder / f"{what}.jsonl"
    runs: Runs = defaultdict(list)
    for run in map(json.loads, path.read_text().splitlines() if path.exists() else []):
        runs[run["method"]].append(run)
    return runs


def _deaths(runs: Runs) -> str:
    lines = ["| | longest pause after a death, s | steps | loss of the last 5 s of training |", "|---|---|---|---|"]
    for method, seeds in runs.items():
        pauses = spread([pause for run in seeds for pause in run["pauses"]], 2)
        steps = spread([run["step"][-1] for run in seeds], 0)
        loss = spread([np.mean([x for x in run["loss"] if x is not None][-5:]) for run in seeds], 3)
        lines.append(f"| {NAMES[method]} | {pauses} | {steps} | {loss} |")
    return "\n".join(lines)


def _stragglers(runs: Runs) -> str:
    lines = ["| | seconds | work done, % | batches | final loss |", "|---|---|---|---|---|"]
    for method, seeds in runs.items():
        share = spread([100 * run["share"] for run in seeds if "share" in run], 1)
        batches, loss = spread([run["batches"][-1] for run in seeds], 0), spread([r["final_loss"] for r in seeds], 3)
        seconds = len(seeds[0]["batches"]) if share else ""
        lines.append(f"| {NAMES[method]} | {seconds} | {share} | {batches} | {loss} |")
    return "\n".join(lines)


def _cost(runs: Runs) -> str:
    lines = ["| model | elastic, ms a step | over torchrun's | over mpirun's |", "|---|---|---|---|"]
    for model in dict.fromkeys(run["model"] for run in runs["elastic"]):
        ms = {method: [run["ms"] for run in seeds if run["model"] == model] for method, seeds in runs.items()}
        ratios = (spread(np.divide(ms["elastic"], ms[fixed]).tolist(), 2) for fixed in ("torchrun", "mpirun"))
        lines.append(f"| {model} | {spread(ms['elastic'], 1)} | {' | '.join(ratios)} |")
    return "\n".join(lines)


def spread(values: Sequence[Any], digits: int) -> str:
    return f"{np.median(values):.{digits}f} ({min(values):.{digits}f} - {max(values):.{digits}f})" if values else ""


def _draw(runs: Runs, progress: str, progress_label: str, path: Path) -> None:
    runs = {method: seeds for method, seeds in runs.items() if method in STYLES}
    figure, grid = figures.panels(2, (5.0, 3.6))
    for axes, key, label in zip(grid, ("loss", progress), ("training loss", progress_label), strict=True):
        for method, seeds in runs.items():
            for run in seeds:
                values, style = np.array(run[key], dtype=float), figures.STYLES[STYLES[method]]
                axes.plot(np.arange(len(values)) + 1, values, linewidth=1, label=NAMES[method], **style)
        for at in {at for seeds in runs.values() for at in seeds[0]["kills"]}:
            axes.axvline(at, color="grey", linestyle=":", label="a learner is killed")
        axes.set(xlabel="seconds", ylabel=label, yscale="log" if key == "loss" else "linear")
    figures.legend_above(figure, grid)
    figure.savefig(path, dpi=110)
