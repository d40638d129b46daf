"""Training time (Section 4.4, Appendix F): samples a second, and seconds to a training loss.

At CPU scale: MNIST, with a network that is large enough (7 MB) for a slow link to matter. On one host, also with a slow
learner and with random delays; and on two emulated hosts, with links of several rates. At the paper's scale: its
network for CIFAR-10, on the machine or cluster that --launcher names.

Times are those of steps, without start-up and evaluation. They are only comparable on an otherwise idle machine.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from benchmarks.paper import cells, cv
from benchmarks.paper.cells import DPSGD, SSGD
from benchmarks.paper.experiment import Experiment, Line, Scale
from benchmarks.paper.launch import Job, Loaded, Place, without_seed
from benchmarks.two_hosts import netns
from horovod_dpsgd.report import figures, table
from horovod_dpsgd.report.runs import Run
from horovod_dpsgd.system import machine

if TYPE_CHECKING:
    from matplotlib.figure import Figure

TRAIN = "benchmarks/cv/train.py"
NETWORK = "model_options.hidden=[1000, 1000]"  # 1.8 million weights
COMMON: dict[Scale, tuple[str, ...]] = {
    "cpu": (
        *("--recipe", "mnist", "--batch-size", "1600", "--max-steps", "150", "--set", NETWORK, "--log-every", "5"),
        *("--lr", "0.5"),  # for SGD; a method may set its own after it
    ),
    "paper": ("--recipe", "cifar10", "--batch-size", "8192", "--max-steps", "1500", "--log-every", "5"),
}
LOSS: dict[Scale, float] = {"cpu": 0.4, "paper": 1.5}  # nats
LEARNERS: dict[Scale, tuple[int, ...]] = {"cpu": (2, 4, 8, 16), "paper": (16,)}
DISTURBED_LEARNERS: dict[Scale, int] = {"cpu": 4, "paper": 16}
LEARNERS_ON_TWO_HOSTS = (2, 4)
LINKS = ("1gbit", "400mbit")  # between these hosts, as tc writes rates


@dataclass(frozen=True)
class Method(cells.Method):
    """marker: of its points in figures."""

    marker: str


METHODS = {
    "ssgd": Method("SSGD", SSGD.arguments, "ssgd", "s"),
    "ssgd-lamb": Method("SSGD, LAMB", (*cv.SSGD_LAMB.arguments, "--lr", "0.01"), "ssgd-lamb", "D"),
    "dpsgd-matching": Method("DPSGD, matching", (*DPSGD.arguments, "--topology", "matching"), "dpsgd", "o"),
    "dpsgd-ring": Method("DPSGD, ring", (*DPSGD.arguments, "--topology", "ring"), "dpsgd", "v"),
    "dpsgd-hierarchical": Method("DPSGD, hierarchical", (*DPSGD.arguments, "--topology", "hierarchical"), "dpsgd", "^"),
    "adpsgd-matching": Method("AD-PSGD, matching", ("--algo", "adpsgd", "--topology", "matching"), "adpsgd", "x"),
}
DISTURBED: dict[str, tuple[str, ...]] = {
    "slow": ("--slow-learner", "1:4"),
    "jitter": ("--jitter", "0.5"),
}


@dataclass(frozen=True)
class Setting:
    """Where runs are compared: on one host or, if `link` has a rate, on two emulated ones with half of the learners
    each. disturbed: a key of `DISTURBED`, or empty."""

    learners: int
    link: str | None = None
    disturbed: str = ""

    @property
    def place(self) -> str:
        """The hosts in words."""
        return f"two emulated hosts, link of {self.link}" if self.link else "one host"

    def methods(self, scale: Scale) -> list[str]:
        """Return the keys of `METHODS` that differ in this setting.

        Two learners are partners in every topology. SSGD waits for late learners with any optimizer. The hierarchical
        topology does not work on GPUs, which the paper's scale needs.
        """
        left_out = ["-ring", "-hierarchical"] if self.learners == 2 else []
        left_out += ["-lamb"] if self.disturbed else []
        left_out += ["-hierarchical"] if scale == "paper" else []
        return [name for name in METHODS if not name.endswith(tuple(left_out))]

    @property
    def ladder(self) -> str:
        """The title of the panel that shows it."""
        if self.link is None and not self.disturbed:
            return "one host"
        return f"{'two emulated hosts' if self.link else 'one host'}, {self.learners} learners"

    def name(self, method: str) -> str:
        """Return the name of a run without its seed."""
        host = f"two-hosts-{self.link}" if self.link else "one-host"
        return "-".join(filter(None, [host, f"n{self.learners}", method, self.disturbed]))

    def job(self, scale: Scale, method: str, seed: int) -> Job:
        words = (*COMMON[scale], *METHODS[method].arguments, *DISTURBED.get(self.disturbed, ()))
        name, arguments = f"{self.name(method)}-seed{seed}", (*words, "--seed", str(seed))
        if self.link is None:
            return Job(name, TRAIN, self.learners, arguments)
        return OnTwoHosts(name, TRAIN, self.learners, arguments, self.link)


@dataclass(frozen=True)
class OnTwoHosts(Job):
    """A run on two emulated hosts, with half of the learners on each. rate: that of the link, as `tc` writes it."""

    rate: str

    def start(self, place: Place) -> list[str]:
        return [*netns.mpirun(self.learners, self.rate), sys.executable]

    def impossible(self, place: Place) -> str | None:
        return netns.why_not()


def settings(scale: Scale) -> list[Setting]:
    one_host = [Setting(n) for n in LEARNERS[scale]]
    disturbed = [Setting(DISTURBED_LEARNERS[scale], disturbed=name) for name in DISTURBED]
    two_hosts = [Setting(n, link) for n in LEARNERS_ON_TWO_HOSTS for link in LINKS] if scale == "cpu" else []
    return one_host + disturbed + two_hosts


def jobs(scale: Scale, seeds: Sequence[int]) -> list[Job]:
    """Return the runs seed by seed, with the algorithms of a setting one after the other."""
    return [
        setting.job(scale, method, seed)
        for seed in seeds
        for setting in settings(scale)
        for method in setting.methods(scale)
    ]


def seconds_a_step(run: Run) -> float:
    """Return the time of a global batch; NaN if no step was timed."""
    return float(run.result["global_batch"] / run.number("samples_per_second"))


def seconds_to(run: Run, loss: float) -> float:
    """Return the time until the training loss, as logged, first reached `loss`; NaN if it never did."""
    steps, losses = run.curve("train_loss")
    reached = steps[losses <= loss]
    return float(reached[0] * seconds_a_step(run)) if len(reached) else float("nan")


class Times:
    """Times of runs by setting, method and seed."""

    def __init__(self, scale: Scale, runs: Sequence[Run]) -> None:
        self.loss = LOSS[scale]
        by_name: dict[str, dict[int, Run]] = {}
        for run in runs:
            by_name.setdefault(without_seed(run), {})[run.config["seed"]] = run
        self.of = {
            (setting, method): by_name[name]
            for setting in settings(scale)
            for method in setting.methods(scale)
            if (name := setting.name(method)) in by_name
        }

    @property
    def settings(self) -> list[Setting]:
        return list(dict.fromkeys(setting for setting, _ in self.of))

    def beside_ssgd(self, setting: Setting, method: str) -> list[float]:
        """Return the speed relative to SSGD with the same seed, for seeds that both have run."""
        base = self.of.get((setting, "ssgd"), {})
        runs = self.of.get((setting, method), {})
        return [seconds_a_step(base[seed]) / seconds_a_step(runs[seed]) for seed in runs if seed in base]


def _table(times: Times) -> str:
    header = ["place", "learners", "disturbed", "algorithm", "runs", "samples/s", "x SSGD"]
    header += [f"s to a loss of {times.loss:g}", "exposed, ms a step", "held-out error %"]
    rows = []
    for (setting, method), by_seed in times.of.items():
        runs = list(by_seed.values())
        crowded = " (more than cores)" if setting.learners > machine.cores_in(runs[0].result["machine"]) else ""
        exposed = [1e3 * run.number("exposed_communication_seconds_median") for run in runs]
        rows.append(
            [
                setting.place,
                f"{setting.learners}{crowded}",
                setting.disturbed or "-",
                METHODS[method].label,
                str(len(runs)),
                table.median_and_range([run.number("samples_per_second") for run in runs], 0),
                table.median_and_range(times.beside_ssgd(setting, method)),
                table.median_and_range([seconds_to(run, times.loss) for run in runs], 1),
                table.median_and_range(exposed, 1),
                table.median_and_range([run.error_percent for run in runs]),
            ]
        )
    return table.markdown(header, rows)


def _figure(times: Times) -> Figure:
    """Draw the speed relative to SSGD by the number of learners on one host, and by the link between two."""
    ladders: dict[str, list[Setting]] = {}
    for setting in sorted(times.settings, key=lambda setting: bool(setting.disturbed)):  # disturbed settings come last
        ladders.setdefault(setting.ladder, []).append(setting)
    figure, grid = figures.panels(len(ladders), figures.SMALL)
    looks = figures.shades({method.label: method.style for method in METHODS.values()})
    for axes, (title, ladder) in zip(grid, ladders.items(), strict=True):
        places = {setting: place for place, setting in enumerate(ladder)}
        for method, look in METHODS.items():
            ratios = {setting: times.beside_ssgd(setting, method) for setting in ladder}
            rungs = [setting for setting, values in ratios.items() if values]
            style = looks[look.label] | {"marker": look.marker, "markersize": 5}
            style |= {"linestyle": "none"} if ladder[0].disturbed else {}  # these have no order
            medians = [float(np.median(ratios[setting])) for setting in rungs]
            axes.plot([places[setting] for setting in rungs], medians, label=look.label, **style)
        names = [setting.disturbed or setting.link or f"{setting.learners} learners" for setting in ladder]
        axes.set_xticks(range(len(names)), names)
        axes.set(ylabel="samples a second, x SSGD")
        axes.set_title(title, fontsize="medium")
        axes.set_ylim(bottom=0)
    figures.legend_above(figure, grid)
    return figure


def report(scale: Scale, loaded: Loaded, folder: Path) -> str:
    times = Times(scale, loaded.runs)
    figures.save(_figure(times), folder / "runtime")
    missing = sum(len(setting.methods(scale)) for setting in settings(scale)) - len(times.of)
    return "\n\n".join(
        [
            f"{EXPLAINED} Median and range over seeds.",
            _table(times),
            *([f"Not run: {missing} of {missing + len(times.of)} lines of the table."] if missing else []),
            "![speed beside SSGD's](runtime.png)",
            "The paper's numbers are in an appendix that could not be read.",
        ]
    )


EXPLAINED = (
    "Samples a second of all learners, without start-up and evaluation; x SSGD: so many times as fast as SSGD of as "
    "many learners in the same place with the same seed; exposed: communication that a step waited for. slow: learner "
    "1 computes four times as long; jitter: the computation of every learner is delayed at random, by 50% on average."
)


def _about(_scale: Scale, run: Run) -> Line:
    return {"run": without_seed(run)}


EXPERIMENT = Experiment("time of SSGD, DPSGD, AD-PSGD, LAMB; stragglers", "6 h", jobs, report, "runtime", about=_about)
