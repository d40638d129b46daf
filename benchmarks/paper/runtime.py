"""Training time (Section 4.4, Appendix F): samples per second, and seconds to a training loss.

At CPU scale: MNIST, with a network that is large enough (7 MB) for a slow link to matter. On one host, also with a slow
learner and with random delays; and on two emulated hosts, with links of several rates. At the paper's scale: its
network for CIFAR-10, on the machine or cluster that --launcher names.

`appendix-f` is a short part of this: two learners on two emulated hosts, with and without a straggler and a slow link.

Times are those of steps, without start-up and evaluation. They are only comparable on an otherwise idle machine.

Table 6 (Appendix D) has the sizes of all networks, and the times of a step and an epoch with one learner.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import product
from typing import Any

import numpy as np
from matplotlib.figure import Figure

from benchmarks import model_costs
from benchmarks.paper import cv, tables
from benchmarks.paper.cells import SSGD, Cell, Net, on_topology, settings
from benchmarks.paper.experiment import Experiment, Line, Outcomes, Scale
from benchmarks.paper.launch import Job
from benchmarks.paper.measurement import Measurement
from horovod_dpsgd.report import figures, table
from horovod_dpsgd.report.runs import Run
from horovod_dpsgd.system import machine

HIDDEN = settings("model_options.hidden=[1000, 1000]")  # 1.8 million weights
# The rate is for SGD; a method may set its own after it
MLP = Net("mlp", "cv", "mnist", ("--batch-size", "1600", "--max-steps", "150", *HIDDEN, "--lr", "0.5"))
CIFAR10 = Net("CIFAR-10", "cv", "cifar10", ("--batch-size", "8192", "--max-steps", "1500"))
SHORT = replace(MLP, options=(*MLP.options, "--max-steps", "60"))
LOSS = {MLP: 0.4, SHORT: 1.0, CIFAR10: 1.5}  # nats
METHODS = {
    "ssgd": SSGD,
    "ssgd-lamb": replace(cv.SSGD_LAMB, arguments=(*cv.SSGD_LAMB.arguments, "--lr", "0.01")),
    **{f"dpsgd-{graph}": on_topology("dpsgd", graph) for graph in ("matching", "ring", "hierarchical")},
    "adpsgd-matching": on_topology("adpsgd", "matching"),
}
DISTURBED = {"": (), "slow": ("--slow-learner", "1:4"), "jitter": ("--jitter", "0.5")}
LABELS = {"slow": "straggler", "jitter": "jitter"}
EXPLAINED = (
    "Samples a second of all learners, without start-up and evaluation; x SSGD: so many times as fast as SSGD of as "
    "many learners in the same place with the same seed; exposed: communication that a step waited for. slow: learner "
    "1 computes four times as long; jitter: the computation of every learner is delayed at random, by 50% on average."
)


def setting(net: Net, learners: int, link: str = "", disturbed: str = "") -> list[Cell]:
    """Return the methods that differ on one host or, if `link` has a rate, on two emulated ones.

    Two learners are partners in every topology. SSGD waits for late learners with any optimizer.
    """
    left_out = {
        "dpsgd-ring": learners == 2,
        "dpsgd-hierarchical": learners == 2,
        "ssgd-lamb": disturbed,
    }
    place, host = (f"two emulated hosts, link of {link}", f"two-hosts-{link}") if link else ("one host", "one-host")
    row = (("place", place), ("learners", str(learners)), ("disturbed", disturbed))
    argv = ("--log-every", "5", *DISTURBED[disturbed])
    common = Cell(net, SSGD, learners, row, argv, hosts=2 if link else 1, link=link)
    return [
        replace(common, method=method, folder_name=f"{host}-n{learners}-{name}-{disturbed}".rstrip("-"))
        for name, method in METHODS.items()
        if not left_out.get(name)
    ]


def seconds_a_step(run: Run) -> float:
    """Return the time of a global batch; NaN if no step was timed."""
    return float(run.result["global_batch"] / run.number("samples_per_second"))


def seconds_to(run: Run, loss: float) -> float:
    """Return the time until the training loss, as logged, first reached `loss`; NaN if it never did."""
    steps, losses = run.curve("train_loss")
    reached = steps[losses <= loss]
    return float(reached[0] * seconds_a_step(run)) if len(reached) else float("nan")


def _beside_ssgd(outcomes: Outcomes, cell: Cell) -> list[float]:
    """Return the speed relative to SSGD in the same setting with the same seed, for seeds that both have run."""
    base = next(runs for other, runs in outcomes.of(cell.net, SSGD).items() if other.row == cell.row)
    pairs = product(base, outcomes.runs[cell])
    return [
        seconds_a_step(ssgd) / seconds_a_step(run) for ssgd, run in pairs if ssgd.config["seed"] == run.config["seed"]
    ]


def _figure(outcomes: Outcomes) -> Figure:
    """Draw the speed relative to SSGD by the number of learners on one host, and by the link between two."""
    panels: dict[str, dict[Cell, str]] = {}  # the place of each cell on the x axis, by title
    for cell in sorted(outcomes.done, key=lambda cell: bool(cell.swept_value)):  # disturbed settings come last
        varied = "\n".join(filter(None, [cell.link, LABELS.get(cell.swept_value)]))
        learners = f"{cell.learners} learners"
        title = ("two emulated hosts" if cell.link else "one host") + (f", {learners}" if varied else "")
        panels.setdefault(title, {})[cell] = varied or learners
    figure, grid = figures.panels(len(panels), figures.SMALL)
    looks = figures.shades({method.label: method.style for method in METHODS.values()})
    for axes, (title, places) in zip(grid, panels.items(), strict=True):
        for method, marker in zip(METHODS.values(), "sDov^x", strict=True):
            ratios = {x: _beside_ssgd(outcomes, cell) for cell, x in places.items() if cell.method == method}
            medians = {x: float(np.median(values)) for x, values in ratios.items() if values}
            style: dict[str, Any] = looks[method.label] | {"marker": marker, "markersize": 5}
            if any(cell.swept_value for cell in places):  # these have no order, so no line connects them
                style["linestyle"] = "none"
            if medians:
                axes.plot(list(medians), list(medians.values()), label=method.label, **style)
        axes.set(ylabel="samples a second, x SSGD", ylim=(0, None))
        axes.set_title(title, fontsize="medium")
    figures.legend_above(figure, grid)
    return figure


def _report(outcomes: Outcomes) -> Iterator[str]:
    def row(cell: Cell, runs: Sequence[Run]) -> Line:
        crowded = " (more than cores)" if cell.learners > machine.cores_in(runs[0].result["machine"]) else ""
        exposed = [1e3 * run.number("exposed_communication_seconds_median") for run in runs]
        loss = LOSS[cell.net]
        return {
            "place": dict(cell.row)["place"],
            "learners": f"{cell.learners}{crowded}",
            "disturbed": cell.swept_value or "-",
            "algorithm": cell.method.label,
            "runs": len(runs),
            "samples/s": table.median_and_range([run.number("samples_per_second") for run in runs], 0),
            "x SSGD": table.median_and_range(_beside_ssgd(outcomes, cell)),
            f"s to a loss of {loss:g}": table.median_and_range([seconds_to(run, loss) for run in runs], 1),
            "exposed, ms a step": table.median_and_range(exposed, 1),
            "held-out error %": tables.errors(runs),
        }

    yield f"{EXPLAINED} Median and range over seeds."
    yield outcomes.table(row)
    missing = len(outcomes.runs) - len(outcomes.done)
    if missing:
        yield f"Not run: {missing} of {len(outcomes.runs)} lines of the table."
    yield outcomes.shown(_figure(outcomes), "speed beside SSGD's")


def _costs(_cells: Sequence[Cell], scale: Scale, _seeds: Sequence[int]) -> list[Job]:
    """Return one measurement of all networks. If it is started again, it measures those that are missing."""
    argv = ("--scale", scale, "--device", "cpu" if scale == "cpu" else "cuda")
    files = (model_costs.POINTS,)
    return [Measurement("costs", "benchmarks/model_costs.py", 1, argv, files=files, ended=model_costs.REPORT)]


EXPERIMENTS = [
    Experiment(
        "runtime",
        "runtime",
        "6 h",
        "time of SSGD, DPSGD, AD-PSGD, LAMB; stragglers",
        _report,
        cpu=[
            *(cell for n in (2, 4, 8, 16) for cell in setting(MLP, n)),
            *(cell for how in ("slow", "jitter") for cell in setting(MLP, 4, disturbed=how)),
            *(cell for n in (2, 4) for link in ("1gbit", "400mbit") for cell in setting(MLP, n, link)),
        ],
        paper=[cell for how in DISTURBED for cell in setting(CIFAR10, 16, disturbed=how)],
        key_columns=lambda cell, _run: {"run": cell.name},
    ),
    Experiment(
        "appendix-f",
        "appendix-f",
        "30 min",
        "a short part of runtime: a straggler and a slow link",
        _report,
        cpu=[
            cell
            for link, how in product(("10gbit", "400mbit"), ("", "slow"))
            for cell in setting(SHORT, 2, link, how)
            if cell.method != METHODS["ssgd-lamb"]
        ],
        results="runtime",
        key_columns=lambda cell, _run: {"run": cell.name},
    ),
    Experiment(
        "table-6",
        "table-6",
        "10 min",
        "all networks: sizes, step and epoch times",
        lambda outcomes: map(model_costs.report, outcomes.loaded.measured),
        plan=_costs,
    ),
]
