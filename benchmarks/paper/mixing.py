"""Ways of averaging beside the paper's: less often, in part, after the update, with an outer optimizer. What of DPSGD's
gain do they keep, and for how many bytes?

On three tasks, each where SSGD suffers from its rate (or its short warm-up) and where it does not.

`mechanism` asks where the gain comes from, and tries each possible cause by itself where SSGD suffers.
DPSGD differs from SSGD in three things: learners have weights of their own, each has optimizer moments of its own, and
the gradient is applied after mixing (eq. 2), not before. The methods here have them in all combinations that exist:

    method                                     weights    moments    update
    SSGD                                       equal      equal      -
    DPSGD, complete, mixed after the update    equal      own        before mixing
    DPSGD, complete                            differ     own        after mixing
    DPSGD, pairs, mixed after the update       differ     own        before mixing
    DPSGD, pairs                               differ     own        after mixing

A learner's own Adam divides by the noise of a small batch, so that its steps are shorter than SSGD's. On the text, SSGD
at lower rates shows whether shorter steps are enough.
"""

import math
from collections.abc import Iterator, Sequence

import numpy as np
from matplotlib.figure import Figure

from benchmarks.paper import cv, nlp
from benchmarks.paper.cells import SSGD, Cell, Method, Net, by_rate, by_warmup, dpsgd
from benchmarks.paper.experiment import Experiment, Line, Outcomes
from benchmarks.paper.tables import LOSS
from horovod_dpsgd.report import figures, table
from horovod_dpsgd.report.runs import Run, grouped

MNIST = Net("MLP, MNIST", "cv", "mnist")
MIX_AFTER_UPDATE = "mix_after_update=true"
PAIRS = dpsgd("DPSGD, pairs", "topology=matching")
PAIRS_AFTER = dpsgd("DPSGD, pairs, mixed after the update", "topology=matching", MIX_AFTER_UPDATE)
COMPLETE = dpsgd("DPSGD, complete", "topology=complete")
COMPLETE_AFTER = dpsgd("DPSGD, complete, mixed after the update", "topology=complete", MIX_AFTER_UPDATE)
OUTER = ("local_steps=10", MIX_AFTER_UPDATE, "outer_lr=0.7", "outer_momentum=0.5")
CAUSES = (SSGD, COMPLETE_AFTER, COMPLETE, PAIRS_AFTER, PAIRS)
LOWER_RATES = tuple(Method(f"SSGD, rate {lr}", (*SSGD.arguments, "--lr", lr), "ssgd") for lr in ("0.003", "0.0015"))


def _variants(usual: Method, after: Method) -> tuple[Method, ...]:
    """Return the averaging variants on the topology of `usual`.

    Args:
        after: The one that averages after the update.
    """
    topology = usual.arguments[-1]
    return (
        SSGD,
        usual,
        after,
        dpsgd("half of the way", topology, "mixing_strength=0.5"),
        dpsgd("every 10th step", topology, "local_steps=10"),
        dpsgd("every 10th step, outer optimizer", topology, *OUTER),
        Method("AD-PSGD", ("--algo", "adpsgd", "--set", "topology=matching"), "adpsgd"),
    )


def _digits(rates: Sequence[str], methods: Sequence[Method]) -> list[Cell]:
    return [
        Cell(MNIST, each, 5, (("rate", lr),), ("--lr", lr, "--eval-every", "375")) for lr in rates for each in methods
    ]


def _images(rates: Sequence[int], methods: Sequence[Method]) -> list[Cell]:
    return [cv.evaluated(cell) for cell in by_rate([cv.PLAIN], 1024, rates, methods)]


def _text(warmups: Sequence[int], methods: Sequence[Method]) -> list[Cell]:
    return [cell.plus("--eval-every", "100") for cell in by_warmup([nlp.NOVELS], warmups, methods)]


def _loss_and_bytes(outcomes: Outcomes) -> Iterator[str]:
    def row(cell: Cell, runs: Sequence[Run]) -> Line:
        sent = max(run.result["bytes_sent_per_step"] * run.result["steps"] for run in runs)
        return {
            **dict(cell.row[-1:]),
            "method": cell.method.label,
            "runs": len(runs),
            "loss at 1/4 of the steps": table.median_and_range([_loss_at(run, 0.25) for run in runs]),
            "after 1/2": table.median_and_range([_loss_at(run, 0.5) for run in runs]),
            "at the end": LOSS.cell(runs),
            "MB sent by a learner": f"{sent / 1e6:,.0f}",
        }

    yield f"{outcomes.nets[0].label}: held-out loss of the learners' mean, median (range) over seeds."
    yield outcomes.table(row)


def _loss_at(run: Run, part: float) -> float:
    """The held-out loss that was last measured after this fraction of the run's steps."""
    steps, losses = run.curve("heldout_loss")
    before = losses[steps <= part * run.result["steps"]]
    return float(before[-1]) if len(before) else math.nan


def _causes(outcomes: Outcomes) -> Iterator[str]:
    done = outcomes.done.items()
    rows = [[cell.net.label, cell.place, cell.method.label, str(len(runs)), LOSS.cell(runs)] for cell, runs in done]
    yield LOSS.heading
    yield table.markdown(["network", "place", "method", "runs", "held-out loss"], rows)
    yield outcomes.shown(_figure(outcomes), "held-out loss by method")


def _figure(outcomes: Outcomes) -> Figure:
    """Draw a panel for each network that has runs, with a line for each method: its runs, and their median."""
    by_net = grouped(outcomes.done, lambda cell: cell.net)
    drawing, panels = figures.panels(len(by_net))
    for axes, (net, rows) in zip(panels, by_net.items(), strict=True):
        for at, cell in enumerate(rows):
            losses = [LOSS.of(run) for run in outcomes.done[cell]]
            color = figures.STYLES[cell.method.style]["color"]
            axes.plot(losses, [at] * len(losses), "o", color=color, markersize=4, alpha=0.6)
            axes.plot(np.median(losses), at, "|", color=color, markersize=16, markeredgewidth=2)
        labels = [cell.method.label.replace(", mixed", ",\nmixed") for cell in rows]
        axes.set_yticks(range(len(rows)), labels, fontsize="small")
        axes.invert_yaxis()
        axes.set(xlabel=LOSS.name, title=net.label)
    return drawing


EXPERIMENTS = [
    Experiment(
        "mixing-mnist",
        "mixing",
        "1 h",
        "mnist: loss and bytes by way of averaging",
        _loss_and_bytes,
        _digits(["1", "0.1"], _variants(COMPLETE, COMPLETE_AFTER)),  # the recipe has complete averaging
    ),
    Experiment(
        "mixing-cifar10",
        "mixing",
        "4 h",
        "cifar10: loss and bytes by way of averaging",
        _loss_and_bytes,
        _images([16, 4], _variants(PAIRS, PAIRS_AFTER)),
    ),
    Experiment(
        "mixing-novels",
        "mixing",
        "4 h",
        "novels: loss and bytes by way of averaging",
        _loss_and_bytes,
        _text([25, 100], _variants(PAIRS, PAIRS_AFTER)),
    ),
    Experiment(
        "mechanism",
        "mixing",
        "2 h",
        "where DPSGD's gain comes from: weights, moments, order",
        _causes,
        _digits(["1"], CAUSES) + _text([25], CAUSES + LOWER_RATES) + _images([16], CAUSES),
    ),
]
