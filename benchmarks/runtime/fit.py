"""Fit the parameters of a cluster to the JSON lines of `benchmarks/comm`.

A time is a start-up time plus a time per byte, neither below 0. The fit minimizes the squared logarithms of the ratios
of predicted to measured times, because a microsecond matters for 1 KB and not for 44 MB. Assumptions that replace
missing measurements are listed in the result.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from benchmarks.comm.methods import GOSSIP, HOROVOD, MPI_ALL_REDUCE
from benchmarks.measurements.harness.models import parameter_bytes
from benchmarks.measurements.harness.output import Lines
from benchmarks.measurements.harness.store import Row
from benchmarks.runtime.costs import ALL_REDUCES, Cost, traffic
from benchmarks.runtime.step_times import BACKWARD, Cluster, NodeCost
from horovod_dpsgd.errors import UserError

ROUNDS = 12  # iterations of `least_squares`
EXPONENTS = np.arange(0.5, 3.01, 0.125)  # candidates for `NodeCost.exponent`
# Prefixes of the names of measurements between nodes
BETWEEN = "exchange-two-hosts"
STEPS_BETWEEN = "step-two-hosts"
ALL_REDUCE_MESSAGES = 2.0  # messages in sequence, for two learners
NO_LINK = Cost(0.0, 0.0)
# Keys of `FittedCluster.sources`
LINK = "a link"
THREAD = "Horovod's thread"
CPU_COST = "CPU cost of messages"


@dataclass
class FittedCluster:
    """A cluster, the files that each parameter was fitted to, and assumptions for what was not measured."""

    cluster: Cluster
    sources: dict[str, str]
    assumed: list[str]

    def assume_link(self, link: str, cost: Cost) -> None:
        """Give the cluster a link of this cost. `negotiation_seconds` remains as measured over another link."""
        self.cluster.link = self.cluster.link_all_reduce = cost
        self.sources = {"all-reduce negotiation" if what == LINK else what: of for what, of in self.sources.items()}
        self.assumed.append(f"a link of {link}, fully used, and {cost.start:g} s for a message to start")

    def assume_spare_core(self) -> None:
        """Assume that computation and communication use different processors, as with GPUs."""
        self.cluster = replace(self.cluster, cpu_seconds_per_byte=0.0, background=1.0, overlap=1.0)
        self.sources = {what: of for what, of in self.sources.items() if what not in (THREAD, CPU_COST)}
        self.assumed.append("a spare core: messages and Horovod's thread do not slow down computation")


def read(folder: Path) -> list[Lines]:
    """Return all measurements in `folder`, sorted by name. Raises UserError if there are none, or if one is damaged."""
    files = map(Lines.read, sorted(folder.glob("*.jsonl")))
    measured = [lines for lines in files if lines.rows]
    if not measured:
        raise UserError(f"{folder} holds no measurements: python benchmarks/comm/run.py makes them in runs/comm")
    return measured


def least_squares(first: np.ndarray, second: np.ndarray, times: np.ndarray) -> tuple[float, float]:
    """Return a, b >= 0 that minimize the squared logarithms of the ratios (a x first + b x second) / times.

    So half the time is as wrong as twice the time. Ordinary least squares are iterated: the difference of prediction
    and measurement, divided by their geometric mean, is close to the logarithm of their ratio while that is small.
    """
    columns = np.stack([first, second], axis=1)
    predicted = times
    factors = np.zeros(2)
    for _ in range(ROUNDS):
        factors = _not_negative(columns / np.sqrt(predicted * times)[:, None], np.sqrt(times / predicted))
        predicted = np.sqrt(predicted * np.maximum(columns @ factors, times * 1e-6))  # a step of half the distance
    return float(factors[0]), float(factors[1])


def _not_negative(x: np.ndarray, y: np.ndarray) -> np.ndarray:
    """Return the least-squares solution of x a = y with both numbers of `a` 0 or more."""
    both = np.linalg.lstsq(x, y, rcond=None)[0]
    if (both >= 0).all():
        return np.asarray(both)
    alone = np.diag([max(0.0, float(column @ y / (column @ column))) if column.any() else 0.0 for column in x.T])
    return np.asarray(min(alone, key=lambda a: float(np.sum((x @ a - y) ** 2))))


def on_one_node(rows: Sequence[Row], cores: int) -> NodeCost:
    """Fit the cost of what all learners of a node do at the same time to rows of one method of exchange.py.

    All exponents are tried, and for an all-reduce all shapes.
    """
    n, nbytes, times = (np.array([row[key] for row in rows], dtype=float) for key in ("learners", "bytes", "seconds"))
    per_core = np.maximum(1.0, n / cores)
    fits = []
    for shape in ALL_REDUCES if rows[0]["method"] in (HOROVOD, MPI_ALL_REDUCE) else [""]:
        counts = np.array([traffic(shape, row["learners"]) for row in rows])
        for exponent in EXPONENTS if len(set(per_core)) > 1 else [1.0]:
            first = per_core**exponent * counts[:, 0]
            second = per_core * counts[:, 1] * nbytes
            start, per_byte = least_squares(first, second, times)
            deviation = np.sum(np.log(np.maximum(start * first + per_byte * second, 1e-12) / times) ** 2)
            fits.append((deviation, NodeCost(Cost(start, per_byte), float(exponent), shape)))
    return min(fits, key=lambda fit: fit[0])[1]


def between_two(rows: Sequence[Row], messages: float = 1.0) -> Cost:
    """Fit the link between two learners on two nodes.

    Args:
        messages: The number of messages in sequence; 2 for an all-reduce of two learners.
    """
    nbytes, times = (np.array([row[key] for row in rows], dtype=float) for key in ("bytes", "seconds"))
    return Cost(*least_squares(np.full(len(rows), messages), nbytes, times))


def rows_of(measured: Sequence[Lines], method: str) -> list[Row]:
    """Return the rows of exchange.py for a method. Files with Horovod have two floors, and both are returned."""
    return [row for lines in measured for row in lines.rows if row.get("method") == method]


def cluster(measured: Sequence[Lines], per_node: int, link: str | None = None, need_link: bool = True) -> FittedCluster:
    """Fit a cluster with `per_node` learners per node.

    Raises UserError if no exchange was measured on one node, or none over the requested link.

    Args:
        link: The name of the measurement between two nodes (exchange-two-hosts-LINK); None: the one between real hosts.
        need_link: If False, emulated hosts are accepted too, and `NO_LINK` is used without a measurement.
    """
    exchanges = [lines for lines in measured if lines.about.get("bench") == "exchange"]
    local = [lines for lines in exchanges if not lines.between_nodes]
    if not rows_of(local, GOSSIP):
        raise UserError("no exchange on one host was measured: run benchmarks/comm/run.py --only 'exchange-n*'")
    cores = local[0].cores
    sources = {"an exchange on a host": ", ".join(lines.name for lines in local)}
    assumed = []
    if not rows_of(exchanges, HOROVOD):
        assumed.append("Horovod was not measured: its all-reduce is assumed to be as fast as MPI's")
    shared = on_one_node(rows_of(local, HOROVOD) or rows_of(local, MPI_ALL_REDUCE), cores)
    cluster = Cluster(per_node, cores, on_one_node(rows_of(local, GOSSIP), cores), shared, NO_LINK, NO_LINK)
    remote = _between(exchanges, link)
    if need_link and (remote is None or (link is None and remote.about.get("emulated_hosts"))):
        raise UserError("no exchange between real hosts was measured: give --link RATE, such as 10gbit, or measure it")
    if remote is not None:
        _fit_link(cluster, remote)
        sources[LINK] = remote.name
    fitted = FittedCluster(cluster, sources, assumed)
    _fit_thread(fitted, measured)
    _fit_cpu_cost(fitted, measured, remote.name.removeprefix(BETWEEN) if remote else "")
    return fitted


def _fit_link(cluster: Cluster, remote: Lines) -> None:
    """Fit the costs of a link.

    The part of Horovod's start-up time that exceeds a message's is attributed to `negotiation_seconds`.
    """
    gossip, horovod, mpi = (rows_of([remote], method) for method in (GOSSIP, HOROVOD, MPI_ALL_REDUCE))
    if not gossip or not (horovod or mpi):
        raise UserError(f"{remote.name} has no {GOSSIP} by matchings, or no all-reduce")
    reducing = between_two(horovod or mpi, ALL_REDUCE_MESSAGES)
    message = min(reducing.start, between_two(mpi, ALL_REDUCE_MESSAGES).start) if mpi else reducing.start
    cluster.link = between_two(gossip)
    cluster.link_all_reduce = Cost(message, reducing.per_byte)
    cluster.negotiation_seconds = ALL_REDUCE_MESSAGES * (reducing.start - message)


def _between(exchanges: Sequence[Lines], link: str | None) -> Lines | None:
    remote = {lines.name.removeprefix(BETWEEN).strip("-"): lines for lines in exchanges if lines.between_nodes}
    if link is None:
        return next((remote[name] for name in ("", "1gbit", *remote) if name in remote), None)
    if link not in remote:
        known = ", ".join(map(repr, remote)) or "none"
        raise UserError(
            f"no exchange over a link {link!r} was measured, and it is not a rate such as 25gbit; measured: {known}"
        )
    return remote[link]


def _fit_thread(fitted: FittedCluster, measured: Sequence[Lines]) -> None:
    """Fit `background` and `overlap` to steps of SSGD."""
    steps = [row for lines in measured if lines.about.get("bench") == "step_overhead" for row in lines.rows]
    ours = [row for row in steps if row["algo"] == "ssgd" and row["learners"] > 1 and "background_cost" in row]
    local = [row for row in ours if row["nodes"] == 1]
    if not local:
        fitted.assumed.append(
            "no SSGD steps were measured: Horovod's thread is free, and all-reduces overlap with the backward pass"
        )
        return
    shares = []
    for row in local:
        node = replace(fitted.cluster, per_node=row["learners"])
        seconds = node.all_reduce_seconds(parameter_bytes(row["model"]), row["learners"], "ring")
        if seconds < BACKWARD * row["local_beside"]:
            shares.append(1 - row["exposed"] / seconds)
    if shares:
        fitted.cluster.overlap = float(np.clip(np.median(shares), 0, 1))
    else:
        fitted.assumed.append("no measured all-reduce fit into the backward pass: shorter ones overlap with it fully")
    fitted.cluster.background = max(1.0, float(np.median([row["background_cost"] for row in ours])))
    fitted.sources[THREAD] = f"{len(ours)} rows of step-*"


def _fit_cpu_cost(fitted: FittedCluster, measured: Sequence[Lines], link: str) -> None:
    """Fit `cpu_seconds_per_byte` to steps of DPSGD over the same link.

    It is the step time minus that of a local step, and minus the communication that the learner waited for.
    """
    rows = [row for lines in measured if lines.name == f"{STEPS_BETWEEN}{link}" for row in lines.rows]
    lost = [
        max(0.0, row["seconds"] - row["exposed"] - row["local_alone"]) / (2 * parameter_bytes(row["model"]))
        for row in rows
        if row["algo"] == "dpsgd" and "local_alone" in row
    ]
    if lost:
        fitted.cluster.cpu_seconds_per_byte = float(np.median(lost))
        fitted.sources[CPU_COST] = f"{STEPS_BETWEEN}{link}"
    else:
        fitted.assumed.append("messages cost no CPU time: that was not measured over this link")
