"""SSGD, SSGD* and DPSGD on MNIST at a large learning rate (Section 2.2, Appendix B). Both scales are the same.

Beyond the paper: variants for what its text does not say, each of which changes one thing; and AD-PSGD, to see whether
not waiting for others costs accuracy.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np

from benchmarks.paper import dead_units, periods, plots, tables
from benchmarks.paper.cells import SSGD, Cell, Method, Net, file_name, on_topology, ssgd_star
from benchmarks.paper.experiment import Experiment, Line, Outcomes, by_result
from horovod_dpsgd.report import table
from horovod_dpsgd.report.runs import Run, by_settings, staleness_percent

MLP = Net("mlp", "cv", "mnist")
COMPLETE = on_topology("dpsgd", "complete")
ASYNCHRONOUS = on_topology("adpsgd", "matching")
LEARNERS = 5
NOISE_GRID = (0.005, 0.01, 0.02, 0.05, 0.1, 0.2)
BEST_NOISE = 0.05  # of the grid, over five seeds
PERIODS = (60, 200, 500, 700)  # steps: noise falls fast at first, and alpha_e is reduced until 700 (Section 2.2)
DYNAMICS = {
    "Delta_DP": periods.metric("noise"),
    "Delta_S": periods.metric("noise_ssgd"),
    "Delta(2)": periods.metric("noise_2"),
    **periods.NOISE_RATIOS,
    "alpha_e / alpha": periods.of_peak_rate("effective_lr"),
    "weight variance": periods.metric("weight_variance"),
}
PAPER = {"dpsgd": "2.1", "ssgd": "fails", "ssgd-star": "5.7, tuned"}  # test error in percent, Section 2.2
VARIANTS: dict[str, list[str]] = {
    "as figure-2": [],
    "tanh": ["--set", "model_options.activation=tanh"],
    "initial weights x 2.4 (near Glorot's and He's)": ["--set", "model_options.init_scale=2.4"],
    "standardized pixels": ["--set", "model_options.standardize=true"],
    "standardized pixels, rate 0.1": ["--set", "model_options.standardize=true", "--lr", "0.1"],
    "3,000 steps": ["--max-steps", "3000"],
}
WAITING = (
    COMPLETE,
    replace(on_topology("adpsgd", "complete"), label="AD-PSGD, partners from complete"),
    on_topology("dpsgd", "matching"),
    ASYNCHRONOUS,
    Method("AD-PSGD, matching, learner 0 slowed 4x", (*ASYNCHRONOUS.arguments, "--slow-learner", "0:4"), "adpsgd"),
)


def _kept(name: str, method: Method, *diagnostics: str) -> Cell:
    """Return runs that keep their checkpoints for later measurements: they cost little here."""
    return Cell(MLP, method, LEARNERS, folder_name=name).plus("--checkpoint-every", "100", "--keep", "0", *diagnostics)


BY_SSGD = _kept("ssgd", SSGD, "--diagnostics")
BY_DPSGD = _kept("dpsgd", COMPLETE, "--diagnostics")
BY_NOISE = {std: _kept(f"ssgd-star-{std:g}", ssgd_star(std)) for std in NOISE_GRID}


def _variant(variant: str, method: Method) -> Cell:
    name = re.sub(r"[^\w.]", "-", variant.replace("'", "")).strip("-")
    argv = ("--checkpoint-every", "1500", *VARIANTS[variant])
    return Cell(MLP, method, LEARNERS, (("recipe", variant),), argv, f"{name}-{method.style}")


def _figure_2(outcomes: Outcomes) -> Iterator[str]:
    groups = by_settings(outcomes.loaded.runs)
    noisy = [group for group in groups if group[0].result["algo"] == "ssgd-star"]
    shown = tables.ACCURACY.with_best_noise(groups)
    columns = {
        "paper %": lambda group: PAPER[group[0].result["algo"]],
        "dead ReLU units %": dead_units.median_percent,
    }
    if dead_units.median_percent(shown) == "-":  # stored runs have no checkpoints
        del columns["dead ReLU units %"]
    yield table.comparison(shown, columns)
    if len(noisy) > 1:
        yield "SSGD*, the whole grid of noise:"
        yield table.comparison(run for group in noisy for run in group)
    figure = plots.figure_2(shown, shown[0].result["lr"])
    yield outcomes.shown(figure, "training loss, effective learning rate, weight variance")


def _figure_4(outcomes: Outcomes) -> Iterator[str]:
    """Report its numbers and those of Figure 2b for each period of training."""
    runs = outcomes.loaded.runs
    yield (
        f"DPSGD, {len(runs)} runs; of each the median over the steps of a period at which it was measured, and of "
        "those the median and range."
    )
    yield table.markdown(["quantity", *periods.headings(PERIODS)], periods.rows(runs, PERIODS, DYNAMICS))
    yield outcomes.shown(plots.noise_strength(runs), "noise strengths along training")


def _ends(runs: Sequence[Run]) -> Line:
    return {heading: table.COLUMNS[heading](runs) for heading in ("runs", "diverged", "held-out error %")}


def _of_variant(cell: Cell, runs: Sequence[Run]) -> Line:
    worst = [float(np.max(run.curve("train_loss_max")[1][-30:])) for run in runs]
    return {
        "recipe": cell.swept_value,
        "algorithm": runs[0].algorithm,
        **_ends(runs),
        "worst loss of the last 300 steps": table.median_and_range(worst),
        "dead ReLU units %": "-" if cell.swept_value == "tanh" else dead_units.median_percent(runs),
    }


def _of_waiting(cell: Cell, runs: Sequence[Run]) -> Line:
    staleness = " / ".join(f"{share:.0f}" for share in staleness_percent(runs, 3))
    shares = [run.result["steps_by_learner"][0] / run.result["steps"] for run in runs]
    return {
        "algorithm": cell.method.label,
        **_ends(runs),
        "consensus distance": table.median_and_range([run.number("consensus_distance") for run in runs]),
        "staleness 0 / 1 / 2 / more, % of steps": staleness or "-",
        "steps of learner 0 / mean of all": table.median_and_range(shares),
    }


EXPERIMENTS = [
    Experiment(
        "figure-2",
        "figure-2",
        "40 min",
        "MNIST: loss, effective rate, weight variance (Section 2.2)",
        _figure_2,
        [BY_SSGD, BY_DPSGD, *BY_NOISE.values()],
        key_columns=by_result,
        demo=[cell.job(0) for cell in (BY_SSGD, BY_DPSGD, BY_NOISE[BEST_NOISE])],
    ),
    Experiment("figure-4", "figure-2", "5 min", "MNIST: noise strengths in DPSGD (Appendix B)", _figure_4, [BY_DPSGD]),
    Experiment(
        "mnist-recipes",
        "mnist-recipes",
        "30 min",
        "MNIST: what Section 2.2 leaves open, varied one by one",
        lambda outcomes: [outcomes.table(_of_variant)],
        [_variant(variant, method) for variant in VARIANTS for method in (SSGD, COMPLETE)],
    ),
    Experiment(
        "mnist-adpsgd",
        "mnist-adpsgd",
        "20 min",
        "MNIST: AD-PSGD beside DPSGD, also with a slow learner",
        lambda outcomes: [outcomes.table(_of_waiting)],
        [Cell(MLP, method, LEARNERS, folder_name=file_name(method.label)) for method in WAITING],
    ),
]
