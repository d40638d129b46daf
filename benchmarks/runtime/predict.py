"""Predict step time and scaling efficiency of each algorithm, and write them as a table."""

from collections.abc import Sequence
from dataclasses import dataclass

from benchmarks.measurements.harness.output import duration, size_name
from benchmarks.runtime.costs import Cost
from benchmarks.runtime.fit import FittedCluster
from benchmarks.runtime.step_times import Cluster, Method, averages_done, step_seconds
from horovod_dpsgd.report import table
from horovod_dpsgd.report.runs import grouped

GB = 2**30


@dataclass(frozen=True)
class Prediction:
    algorithm: str
    learners: int
    nodes: int
    jitter: float
    step_seconds: float
    efficiency: float  # throughput, divided by n times that of one learner with random delays of its own
    averages: float  # share of its averages that an algorithm does: AD-PSGD skips some on a slow network


def predict(
    cluster: Cluster,
    methods: Sequence[Method],
    compute: float,
    nbytes: int,
    learners: Sequence[int],
    jitter: float = 0.0,
) -> list[Prediction]:
    """Return a prediction for every method and number of learners, in this order. Arguments: see `step_seconds`."""
    predictions = []
    alone = compute * (1 + jitter)
    for method in methods:
        for n in learners:
            seconds = step_seconds(cluster, method, compute, nbytes, n, jitter)
            nodes = -(-n // cluster.per_node)
            averages = averages_done(cluster, method, seconds, nbytes, n)
            predictions.append(Prediction(method.name, n, nodes, jitter, seconds, alone / seconds, averages))
    return predictions


def markdown(predictions: Sequence[Prediction]) -> str:
    """Return a table of step time and efficiency: a row per number of learners, a column per algorithm."""
    names = list(dict.fromkeys(prediction.algorithm for prediction in predictions))
    by_learners = grouped(predictions, lambda prediction: prediction.learners)
    rows = [[str(n), str(cells[0].nodes), *map(_step, cells)] for n, cells in by_learners.items()]
    return table.markdown(["learners", "hosts", *names], rows)


def _step(prediction: Prediction) -> str:
    skipped = f", {100 * prediction.averages:.0f}% of averages" if prediction.averages < 1 else ""
    return f"{duration(prediction.step_seconds)} ({100 * prediction.efficiency:.0f}%{skipped})"


def numbers(fitted: FittedCluster) -> str:
    """Return the cluster's parameters as a table, followed by their sources and the assumptions."""
    c = fitted.cluster
    rows = [
        ["learners per host, cores per host", f"{c.per_node}, {c.cores}"],
        ["exchange inside a host", _cost(c.mixing.cost)],
        [
            "all-reduce inside a host, for each message and byte of a " + c.node_all_reduce.shape,
            _cost(c.node_all_reduce.cost),
        ],
        ["exchange between hosts", _cost(c.link)],
        ["all-reduce between hosts, for each message and byte", _cost(c.link_all_reduce)],
        ["all-reduce negotiation", duration(c.negotiation_seconds)],
        ["CPU cost of messages", f"{GB * c.cpu_seconds_per_byte:.2f} s per GB sent or received"],
        ["computation while Horovod's thread runs", f"{c.background:.2f} times as long"],
        ["share of an all-reduce that overlaps with the backward pass", f"{100 * c.overlap:.0f}%"],
    ]
    sources = [f"* {what}: fitted on {where}" for what, where in fitted.sources.items()]
    lines = sources + [f"* assumed: {assumption}" for assumption in fitted.assumed]
    return table.markdown(["parameter", "value"], rows) + "\n\n" + "\n".join(lines)


def _cost(cost: Cost) -> str:
    if cost.per_byte == 0:
        return duration(cost.start)
    return f"{duration(cost.start)} + {GB * cost.per_byte:.3g} s per GB ({8 / cost.per_byte / 1e9:.3g} Gbit/s)"


def heading(compute: float, nbytes: int, link: str) -> str:
    size = size_name(round(nbytes / 2**18) * 2**18 if nbytes >= 2**20 else nbytes)
    return f"model of {size}, {duration(compute)} of computation per step, {link}"
