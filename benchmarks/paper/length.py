"""Do the short runs on CIFAR-10 explain what differs from the paper? The VGG11 trained for longer.

The usual runs have 216 steps, 27 of them warm-up. The paper's have 15,600 and 780.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from benchmarks.paper import cells, cv, tables
from benchmarks.paper.cells import DPSGD, SSGD, Cell, Net
from benchmarks.paper.experiment import Experiment, Scale
from benchmarks.paper.tables import ACCURACY

WARMUP = "warmup_epochs=30"  # 270 steps, in place of 27
BATCH = 1024
LEARNERS = {SSGD: 2, DPSGD: cv.LEARNERS}  # SSGD's steps depend on the whole batch only, and two are faster on two cores


def _vgg11(label: str, *options: str) -> Net:
    faster = "data_options.channels_last=true"
    return cv.network(f"{cv.PLAIN.label}, {label}", "cifar10-cpu", "vgg11-plain", WARMUP, *options, faster)


# After the warm-up these have as many steps as the usual runs
AFTER_WARMUP = ("epochs=51", "decay_epochs=[43,48]")
LONG_WARMUP = _vgg11("ten times the warm-up", *AFTER_WARMUP)
NO_MOMENTUM = _vgg11("ten times the warm-up, no momentum", *AFTER_WARMUP, "momentum=0")
LONG = _vgg11("five times the steps", "epochs=120", "decay_epochs=[80,105]")


def _cells(net: Net, rates: Iterable[float], eval_every: int) -> list[Cell]:
    often = ("--eval-every", str(eval_every))
    return [cells.at_rate(net, BATCH, rate, method, LEARNERS[method], often) for rate in rates for method in LEARNERS]


def long_warmup(_scale: Scale) -> list[Cell]:
    """Return runs of Table 3, and runs with a longer warm-up."""
    usual = [cv.cell("cpu", cv.PLAIN, BATCH, rate, method) for rate in (64, *cv.SCALES) for method in LEARNERS]
    return usual + _cells(LONG_WARMUP, (128, 64, 32), 51)


def no_momentum(_scale: Scale) -> list[Cell]:
    return _cells(NO_MOMENTUM, (128, 64, 32), 51)


def long_runs(_scale: Scale) -> list[Cell]:
    return _cells(LONG, (64,), 108)


def _experiment(what: str, cost: str, cells_of: Callable[[Scale], list[Cell]], name: str) -> Experiment:
    caption = "accuracy over rate"
    paper = "The paper has no such table: all its runs have a long warm-up."
    return cv.experiment(what, cost, cells_of, tables.over_rates(ACCURACY, caption), name, paper)


EXPERIMENTS = {
    "long-warmup": _experiment("CNN: ten times the warm-up", "2 h", long_warmup, "long-warmup"),
    "no-momentum": _experiment("CNN: ten times the warm-up, without momentum", "1.5 h", no_momentum, "no-momentum"),
    "long-runs": _experiment("CNN: five times the steps", "1 h", long_runs, "long-runs"),
}
