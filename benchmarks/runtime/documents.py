"""Write the model's results as tables: errors, mixing at scale, waiting under jitter, the spread of a delay."""

from collections.abc import Sequence

import numpy as np

from benchmarks.measurements.harness.output import duration, off_by
from benchmarks.measurements.harness.store import Row
from benchmarks.runtime import idling, mixing_speed, spread_of_delay
from benchmarks.runtime.idling import Times
from benchmarks.runtime.validate import ComparedTime
from horovod_dpsgd.report import table
from horovod_dpsgd.report.runs import grouped

LARGE = 2**20  # bytes; from this size on, start-up time matters little


def errors(compared: Sequence[ComparedTime]) -> str:
    """Return a table of median and largest errors, fitted and held out, with a row per group of measurements."""
    groups = grouped(compared, lambda case: case.group)
    rows = [[group, *_errors(cases), cases[0].basis] for group, cases in groups.items()]
    rows.append(["all", *_errors(compared), ""])
    header = ["what", "measured", "error, fitted: median (largest)", "held out", "held out, 1 MB and more", "fitted on"]
    return table.markdown(header, rows)


def _errors(compared: Sequence[ComparedTime]) -> list[str]:
    """Return the number of measurements, and the errors: fitted, held out, and held out for large sizes."""
    fitted, held_out = zip(*(case.errors for case in compared), strict=True)
    large = [case.errors[1] for case in compared if case.nbytes >= LARGE]
    return [str(len(compared)), *map(_median_and_largest, (fitted, held_out, large))]


def _median_and_largest(errors: Sequence[float | None]) -> str:
    values = [error for error in errors if error is not None]
    if not values:
        return "-" if errors else ""
    largest = max(values, key=abs)
    return f"{100 * np.median(np.abs(values)):.0f}% ({100 * largest:+.0f}%)"


def steps(compared: Sequence[ComparedTime]) -> str:
    """Return a table of all measured steps and their predictions."""
    rows = []
    for case in compared:
        if "step" in case.group:
            seconds = duration(case.measured), duration(case.fitted)
            rows.append([case.file, case.what, str(case.learners), *seconds, off_by(case.fitted, case.measured)])
    return table.markdown(["file", "what", "learners", "measured", "predicted", "error"], rows)


def agreement(names: Sequence[str], learners: Sequence[int], per_node: int) -> str:
    """Return a table of spectral gap and spread, with a row per number of learners and a column per topology."""

    def cell(name: str, n: int) -> str:
        if mixing_speed.missing(name, n, per_node):
            return "-"
        return f"{mixing_speed.spectral_gap(name, n, per_node):.2g}, {mixing_speed.spread(name, n, per_node):.3g}"

    rows = [[str(n), *(cell(name, n) for name in names)] for n in learners]
    columns = [f"{name}, {per_node} per host" if name == "hierarchical" else name for name in names]
    return table.markdown(["learners", *columns], rows)


def measured_agreement(measured: Sequence[Row]) -> str:
    """Return a table of consensus.py's results: distances relative to `complete`, measured and predicted."""
    rows = []
    for row in sorted(measured, key=lambda row: row["learners"]):
        numbers = f"{row['distance']:.4g}", f"{row['ratio']:.3f}", f"{row['predicted']:.3f}"
        rows.append([str(row["learners"]), row["topology"], *numbers, off_by(row["predicted"], row["ratio"])])
    header = ["learners", "topology", "consensus distance", "relative to complete", "predicted", "error"]
    return table.markdown(header, rows)


def jitter(sigmas: Sequence[float], learners: Sequence[int], topologies: Sequence[str]) -> str:
    """Return a table of mean steps in units of a computation without delay: by formula, for DPSGD by simulation."""
    rows = []
    for sigma in sigmas:
        for n in learners:
            simulated = [f"{idling.mean_step(name, n, sigma, Times(1.0)):.3f}" for name in topologies]
            ends = [f"{idling.slowest_of(n, sigma):.3f}", *simulated, f"{1 + sigma:.3f}"]
            rows.append([f"{sigma:g}", str(n), *ends, f"{idling.matching_bound(sigma):.3f}"])
    columns = [f"DPSGD, {name} (simulated)" for name in topologies]
    header = ["jitter", "learners", "SSGD: 1 + s H_n", *columns, "AD-PSGD: 1 + s", "bound for matching, any n"]
    return table.markdown(header, rows)


def measured_waiting(measured: Sequence[Row]) -> str:
    """Return a table of jitter.py's results: mean steps in units of a computation without delay."""
    rows = []
    for row in measured:
        case = f"{row['jitter']:g}", str(row["learners"]), f"{row['algo']}, {row['topology']}"
        steps = f"{row['measured']:.3f}", f"{row['predicted']:.3f}"
        rows.append([*case, *steps, off_by(row["predicted"], row["measured"])])
    return table.markdown(["jitter", "learners", "algorithm", "measured", "predicted", "error"], rows)


def delay(n: int, late: float, steps: Sequence[int]) -> str:
    """Return a table of the percentage of learners that are late by D - 1, D - 2, ...: simulated, and by formula."""
    waves = min(4, int(np.ceil(late)) - 1)
    last = max(steps) + 1
    simulated = spread_of_delay.simulated("matching", n, late, last)
    by_wave = [spread_of_delay.share_late(simulated, late - g) for g in range(1, waves + 1)]
    formula = spread_of_delay.mean_field(n, waves, last)
    rows = []
    for t in steps:
        pairs = [(shares[t], wave[t]) for shares, wave in zip(by_wave, formula[1:], strict=True)]
        mean = float(np.mean(simulated[:, t]))
        rows.append([str(t), *(f"{100 * a:.1f} ({100 * b:.1f})" for a, b in pairs), f"{mean:.2f}", f"{late:g}"])
    columns = [f"% late by {late - g:g} or more" for g in range(1, waves + 1)]
    return table.markdown(["steps after", *columns, "mean delay", "delay with SSGD"], rows)
