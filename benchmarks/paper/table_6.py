"""Table 6 (Appendix D): sizes of the networks, and times of a step and an epoch on this machine."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from benchmarks import model_costs
from benchmarks.paper.experiment import Experiment, Scale
from benchmarks.paper.launch import Job, Loaded
from benchmarks.paper.measurement import Measurement

DEVICES: dict[Scale, str] = {"cpu": "cpu", "paper": "cuda"}


def jobs(scale: Scale, _seeds: Sequence[int]) -> list[Job]:
    """Return one measurement of all networks. If it is started again, it measures those that are missing."""
    arguments = ("--scale", scale, "--device", DEVICES[scale])
    return [Measurement("costs", "benchmarks/model_costs.py", 1, arguments, model_costs.POINTS, model_costs.REPORT)]


def report(_scale: Scale, loaded: Loaded, _folder: Path) -> str:
    (measured,) = loaded.measured
    return f"{model_costs.report(measured)}\n\nThe paper's numbers are in an appendix that could not be read."


EXPERIMENT = Experiment("all networks: sizes, step and epoch times", "10 min", jobs, report, "table-6")
