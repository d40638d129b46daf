"""Compare the model with every measurement.

There are two predictions of each measurement:

* `fitted`: from numbers fitted to this file too, so that errors are those of the model's form.
* `held out`: from numbers fitted to other files only, as a user has them before measuring. An exchange of n learners is
  predicted from exchanges of other numbers of learners.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import product

from benchmarks.measurements.harness.models import parameter_bytes
from benchmarks.measurements.harness.output import Lines
from benchmarks.measurements.harness.store import Row
from benchmarks.runtime import fit
from benchmarks.runtime.step_times import Method, step_seconds
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.report.runs import grouped

METHOD_OF = {
    "dpsgd": Method("dpsgd", "matching"),
    "adpsgd": Method("adpsgd", "matching"),
    "ssgd": Method("ssgd", "ring"),
}


@dataclass(frozen=True)
class ComparedTime:
    """A measurement in seconds, and its predictions.

    Attributes:
        group: Measurements whose errors are summarized together.
        basis: What the fitted prediction is based on.
    """

    file: str
    group: str
    what: str
    learners: int
    nbytes: int
    measured: float
    fitted: float
    held_out: float | None
    basis: str

    @property
    def errors(self) -> tuple[float, float | None]:
        """Return the relative errors, fitted and held out: 0.1 if the prediction is 10 % too high."""
        return self.fitted / self.measured - 1, None if self.held_out is None else self.held_out / self.measured - 1


def compare(measured: Sequence[Lines]) -> list[ComparedTime]:
    """Return all comparisons. Raises UserError if there are none, or too few measurements to fit a cluster."""
    exchanges = [lines for lines in measured if lines.about.get("bench") == "exchange"]
    comparisons = list(_exchanges(exchanges))
    for lines in measured:
        if lines.about.get("bench") == "step_overhead":
            comparisons += _steps(lines, measured)
    if not comparisons:
        raise UserError("the model predicts none of these measurements: run python benchmarks/comm/run.py")
    return comparisons


def _exchanges(exchanges: Sequence[Lines]) -> Iterator[ComparedTime]:
    local = [lines for lines in exchanges if not lines.between_nodes]
    methods = dict.fromkeys(row["method"] for lines in local for row in lines.rows)
    for method, lines in product(methods, local):
        others = fit.rows_of([other for other in local if other is not lines], method)
        on_all = fit.on_one_node(fit.rows_of(local, method), lines.cores)
        on_others = fit.on_one_node(others, lines.cores) if others else None
        for row in fit.rows_of([lines], method):
            case = row["bytes"], row["learners"], lines.cores
            held_out = on_others.seconds(*case) if on_others else None
            yield _exchange(lines, row, on_all.seconds(*case), held_out, "exchange-n*, all sizes and learners")
    for lines in (lines for lines in exchanges if lines.between_nodes):
        for rows in grouped(lines.rows, lambda row: row["method"]).values():
            cost = fit.between_two(rows)
            yield from (_exchange(lines, row, cost.seconds(row["bytes"]), None, "these rows") for row in rows)


def _exchange(lines: Lines, row: Row, fitted: float, held_out: float | None, basis: str) -> ComparedTime:
    what = row["method"]
    group = f"{row['method']}, {'two hosts' if lines.between_nodes else 'one host'}"
    return ComparedTime(lines.name, group, what, row["learners"], row["bytes"], row["seconds"], fitted, held_out, basis)


def _steps(lines: Lines, measured: Sequence[Lines]) -> Iterator[ComparedTime]:
    """Compare steps with predictions from two local steps: beside the algorithm, and with nothing else running."""
    link = lines.name.removeprefix(fit.STEPS_BETWEEN).strip("-") if lines.between_nodes else None
    if link is not None and not any(other.name == f"{fit.BETWEEN}-{link}".strip("-") for other in measured):
        return
    per_node = 1 if lines.between_nodes else lines.about["learners"]
    cluster = fit.cluster(measured, per_node, link, need_link=lines.between_nodes).cluster
    place = "two hosts" if lines.between_nodes else "one host"
    with_idle_thread = replace(cluster, background=1.0)  # the local step beside it already includes that cost
    with_free_messages = replace(with_idle_thread, cpu_seconds_per_byte=0.0)  # its cost is not exposed communication
    for row in lines.rows:
        is_compared = "local_beside" in row  # measured with --compare
        if row["algo"] not in METHOD_OF or row["learners"] < 2 or not is_compared:
            continue
        method = METHOD_OF[row["algo"]]
        nbytes = parameter_bytes(row["model"])
        n = row["learners"]
        if row.get("topology", method.pattern) != method.pattern or row.get("compression", "none") != "none":
            continue
        beside = step_seconds(with_idle_thread, method, row["local_beside"], nbytes, n)
        alone = step_seconds(cluster, method, row["local_alone"], nbytes, n)
        ssgd = row["algo"] == "ssgd"
        known = ssgd or lines.between_nodes  # the cluster was fitted to such steps
        name = f"{row['algo']} step of {row['model']}"
        basis = "exchange-*" + (", and these steps" if known else "")
        exposed = step_seconds(with_free_messages, method, row["local_beside"], nbytes, n) - row["local_beside"]
        for part, seconds, predicted, was_fitted in (
            ("exposed communication alone", row["exposed"], exposed, ssgd),
            ("from the local step beside", row["seconds"], beside, known),
            ("from the local step alone", row["seconds"], alone, known),
        ):
            group = f"{row['algo']} step, {place}, {part}"
            held_out = None if was_fitted else predicted
            yield ComparedTime(lines.name, group, f"{name}, {part}", n, nbytes, seconds, predicted, held_out, basis)
