"""The paper's language experiments: Figures 1c and 3, Table 5. How short can each algorithm's warm-up be? And how much
does that depend on two things that the paper does not say: the initial gains of LayerNorms, and whether Adam's moments
are mixed?

At the paper's scale: WikiText-103 and a transformer of 50 million weights on 16 GPUs. At CPU scale: novels, a small
transformer, and 16 learners on any number of cores.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path

from benchmarks.paper import paper_tables, tables
from benchmarks.paper.cells import DPSGD, SSGD, Cell, Method, Net, ssgd_star
from benchmarks.paper.experiment import Scale
from benchmarks.paper.tables import LOSS, Outcomes
from horovod_dpsgd.report import figures

LEARNERS = 16  # Section 4
TRAIN = "benchmarks/nlp/train.py"
NETS: dict[Scale, Net] = {
    "cpu": Net("small transformer, novels", TRAIN, "novels-cpu"),
    "paper": Net("transformer, WikiText-103", TRAIN, "wikitext103"),
}
OTHERS: dict[Scale, tuple[str, str]] = {"cpu": ("normal", "gains drawn"), "paper": ("ones", "gains 1")}
OTHER_GAINS: dict[Scale, Net] = {  # with the initial gains that the recipes do not have
    scale: replace(
        NETS[scale], label=f"{NETS[scale].label}, {words}", options=("--set", f"model_options.layer_norm_init={init}")
    )
    for scale, (init, words) in OTHERS.items()
}
MIXED = Method("DPSGD, moments mixed", (*DPSGD.arguments, "--set", "mix_moments=true"), "dpsgd-mixed-moments")
WARMUPS: dict[Scale, tuple[int, ...]] = {"cpu": (100, 50, 25, 10, 5), "paper": (250, 100, 75, 50, 25, 15)}
# Figure 3: SSGD diverges at a warm-up of 75 iterations, DPSGD does not at 25
FIGURE_3: dict[Scale, tuple[int, int]] = {"cpu": (25, 10), "paper": (75, 25)}
# Where SSGD fails, down to where, at the paper's scale, DPSGD fails too
MIXED_WARMUPS: dict[Scale, tuple[int, ...]] = {"cpu": (25, 10, 5), "paper": (75, 25, 15)}
NOISE: dict[Scale, tuple[float, ...]] = {"cpu": (1e-4, 1e-3, 1e-2, 0.1), "paper": (1e-4, 1e-3, 1e-2, 0.1)}


def _cell(net: Net, warmup: int, method: Method) -> Cell:
    return Cell(net, method, LEARNERS, (("warm-up", str(warmup)),), warmup, ("--warmup", str(warmup)))


def _by_warmup(net: Net, warmups: Iterable[int], methods: Iterable[Method] = (SSGD, DPSGD)) -> list[Cell]:
    return [_cell(net, warmup, method) for warmup, method in product(warmups, methods)]


def table_5(scale: Scale) -> list[Cell]:
    return _by_warmup(NETS[scale], WARMUPS[scale])


def layer_norm_init(scale: Scale) -> list[Cell]:
    return table_5(scale) + _by_warmup(OTHER_GAINS[scale], WARMUPS[scale])


def mixed_moments(scale: Scale) -> list[Cell]:
    return _by_warmup(NETS[scale], MIXED_WARMUPS[scale], (DPSGD, MIXED))


def figure_3(scale: Scale) -> list[Cell]:
    longer, shorter = FIGURE_3[scale]
    return [*_by_warmup(NETS[scale], [longer]), _cell(NETS[scale], shorter, DPSGD)]


def figure_1c(scale: Scale) -> list[Cell]:
    """At a warm-up where SSGD diverges and DPSGD does not."""
    return _by_warmup(NETS[scale], FIGURE_3[scale][:1], (SSGD, DPSGD, *map(ssgd_star, NOISE[scale])))


_table = partial(
    tables.limits_and_figure,
    measure=LOSS,
    caption="held-out loss over warm-up",
    xlabel="warm-up, steps",
    limits=tables.LIMITS.format(rung="warm-up", easier="at all longer ones"),
    harder_upwards=False,
)


def _curves(outcomes: Outcomes, folder: Path, name: str) -> list[str]:
    runs = [run for group in outcomes.runs.values() for run in group]
    figures.save(figures.heldout_loss(runs, outcomes.nets[0].label), folder / name)
    return [tables.results_table(outcomes, LOSS), f"![held-out loss]({name}.png)"]


def _noise(outcomes: Outcomes, folder: Path, name: str) -> list[str]:
    return tables.curves_with_best_noise(outcomes, LOSS, figures.heldout_loss, folder, name)


PAPER_TABLE_5 = """The paper's (validation loss, one run each; 7.26 is diverged):

| method  | 250  | 100   | 75   | 50   | 25   | 15   |
| ------- | ---- | ----- | ---- | ---- | ---- | ---- |
| SSGD    | 3.09 | 3.07  | 7.26 | 7.26 | 7.26 | 7.26 |
| DPSGD   | 3.08 | 3.053 | 3.06 | 3.08 | 3.09 | 7.26 |"""
PAPER_FIGURE_3 = "The paper's: SSGD diverges at a warm-up of 75 iterations, DPSGD converges with one of 25."
PAPER_FIGURE_1C = "The paper's (Section 4.5): independent random noise does not help SSGD escape early training traps."
PAPER_LAYER_NORM_INIT = (
    "The paper does not speak of it. The code of the tutorial that it follows (Section 4.5) draws the gains of "
    "LayerNorms as all weights, from N(0, 0.02). Elsewhere it is usual that they begin at 1. At the paper's scale the "
    "network that no remark stands beside has them drawn, at CPU scale it has them begin at 1."
)
PAPER_MIXED_MOMENTS = (
    "The paper does not say what becomes of Adam's moments. In its equation 2 only weights are mixed, so that each "
    "learner's moments are its own: the column DPSGD."
)


_numbers = partial(paper_tables.paper_lines, measure=LOSS, columns="warm-up", network="transformer, WikiText-103")
NEEDS_DATA: tuple[Scale, ...] = ("cpu",)  # WikiText-103 is fetched
_experiment = partial(paper_tables.experiment, "nlp", numbers=_numbers, needs_data=NEEDS_DATA)
EXPERIMENTS = {
    "figure-1c": _experiment(
        "language: SSGD, SSGD*, DPSGD where SSGD collapses", "40 min", figure_1c, _noise, "figure-1c", PAPER_FIGURE_1C
    ),
    "figure-3": _experiment(
        "language: loss at short warm-ups", "20 min", figure_3, _curves, "figure-3", PAPER_FIGURE_3
    ),
    "table-5": _experiment("language: length of warm-up", "1 h", table_5, _table, "table-5", PAPER_TABLE_5),
    "layer-norm-init": _experiment(
        "language: warm-up, LayerNorm gains drawn or 1",
        "1.5 h",
        layer_norm_init,
        _table,
        "layer-norm-init",
        PAPER_LAYER_NORM_INIT,
    ),
    "mixed-moments": _experiment(
        "language: DPSGD, Adam's moments local or mixed",
        "20 min",
        mixed_moments,
        _table,
        "mixed-moments",
        PAPER_MIXED_MOMENTS,
    ),
}
