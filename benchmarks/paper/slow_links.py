"""Training over slow links: time to a held-out loss, for what people use there and for DPSGD.

These methods wait for no message that may be late, so how the loss falls with the steps does not depend on the network.
So each method is trained once, on one host, and its steps are timed between emulated hosts with links of several rates.
The time to a loss is the product of the two.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product

import numpy as np
from matplotlib.figure import Figure

from benchmarks.paper import cv, nlp
from benchmarks.paper.cells import SSGD, Cell, Method, Net, dpsgd, file_name, settings
from benchmarks.paper.experiment import Experiment, Outcomes, Scale
from benchmarks.paper.launch import Job
from benchmarks.paper.mixing import AFTER
from benchmarks.paper.runtime import seconds_a_step
from horovod_dpsgd.report import figures, table
from horovod_dpsgd.report.runs import Run

LEARNERS = 4
ROUND = 10  # steps between two exchanges of the methods that do not exchange at every step
TIMED = 21  # steps
LOCAL, SELDOM = ("topology=complete", f"local_steps={ROUND}", AFTER), ("topology=matching", f"local_steps={ROUND}")
DDP = replace(SSGD, label="DDP", uses_mpi=False)
HOROVOD = replace(SSGD, label="Horovod")  # the same steps as DDP's
DILOCO = dpsgd("DiLoCo", *LOCAL, "outer_lr=0.7", "outer_momentum=0.5", style="dpsgd-lamb")
EVERY_STEP = dpsgd("DPSGD", "topology=matching")
EVERY_TENTH = dpsgd("DPSGD, 10th, bfloat16", *SELDOM, "compression=bfloat16", style="adpsgd")
WAYS = (
    DDP,
    Method("DDP, PowerSGD", (*SSGD.arguments, "--set", "power_sgd_rank=2"), "ssgd-star", uses_mpi=False),
    dpsgd("local SGD", *LOCAL, style="ssgd-lamb"),
    DILOCO,
    EVERY_STEP,
    EVERY_TENTH,
    dpsgd("DPSGD, 10th, delayed", *SELDOM, f"mixing_delay={ROUND - 1}", style="dpsgd-mixed-moments"),
    HOROVOD,
)


@dataclass(frozen=True)
class Goal:
    """A task, the learning rates that are tried, and the held-out loss to reach.

    With the first seed all rates are tried. With the others a way has the rate that was best for it: the first, or that
    in `others`. every: steps between two evaluations.
    """

    net: Net
    rates: tuple[str, ...]
    others: Mapping[str, str]
    loss: float
    every: int
    ways: tuple[Method, ...] = WAYS
    hosts: tuple[int, ...] = (2, 4)
    links: tuple[str, ...] = ("1gbit", "100mbit", "20mbit")

    @property
    def _places(self) -> list[tuple[int, str]]:
        return list(product(self.hosts, self.links))

    @property
    def _trained_ways(self) -> list[Method]:
        return [way for way in self.ways if way is not HOROVOD]

    def experiment(self, name: str, folder: str) -> Experiment:
        return Experiment(name, folder, "1 h", "time to a loss over slow links", self.report, self.cells(),
                          plan=self.jobs, about=lambda _cell, run: {"run": run.folder.name})  # fmt: skip

    def _cell(self, way: Method, name: str, *words: str) -> Cell:
        called = f"slow-links-{self.net.recipe}-{file_name(way.label)}-{name}"
        return Cell(self.net, way, LEARNERS, (), (*words, "--set", "eval_own=false", "--checkpoint-every", "0"), called)

    def trained(self, way: Method, rate: str = "") -> Cell:
        """Return the runs at a rate; default: at the way's best."""
        rate = rate or self.others.get(way.label, self.rates[0])
        return self._cell(way, rate, "--lr", rate, "--eval-every", str(self.every))

    def timed(self, way: Method, hosts: int, link: str) -> Cell:
        cell = self._cell(way, f"{hosts}-hosts-{link}", "--lr", self.rates[0], "--max-steps", str(TIMED))
        return replace(cell, hosts=hosts, link=link)

    def cells(self) -> list[Cell]:
        timed = [self.timed(way, *place) for place in self._places for way in self.ways]
        return [self.trained(way, rate) for way in self._trained_ways for rate in self.rates] + timed

    def jobs(self, cells: Sequence[Cell], _scale: Scale, seeds: Sequence[int]) -> list[Job]:
        """Return the training runs seed by seed, then the timed ones. Those of one launch follow each other."""
        first = [cell.job(None if cell.link else seeds[0]) for cell in cells]
        others = [self.trained(way).job(seed) for seed in seeds[1:] for way in self._trained_ways]
        return sorted(first + others, key=lambda job: (job.hosts, job.link, job.uses_mpi))

    def report(self, outcomes: Outcomes) -> Iterator[str]:
        rows, seconds = [], {}
        for way in self.ways:
            if not (trained := outcomes.runs[self.trained(DDP if way is HOROVOD else way)]):
                continue
            steps = [_steps_to(run, self.loss) for run in trained]
            timed = [outcomes.runs[self.timed(way, *place)] for place in self._places]
            seconds[way] = [float(np.median(steps)) * seconds_a_step(runs[0]) if runs else math.nan for runs in timed]
            never = f", {steps.count(math.inf)} never" if math.inf in steps else ""
            row = [way.label, str(trained[0].result["lr"]), table.median_and_range(steps, 0) + never]
            rows.append([*row, f"{trained[0].result['bytes_sent_per_step'] / 1e6:.2f}", *map(_shown, seconds[way])])
        places = [f"{hosts} hosts, {link}" for hosts, link in self._places]
        yield f"{self.net.label}, {LEARNERS} learners: seconds to a held-out loss of {self.loss}, by hosts and links."
        yield table.markdown(["way", "rate", f"steps to a loss of {self.loss}", "MB a step", *places], rows)
        yield outcomes.shown(_figure(seconds, self.hosts, self.links), "seconds by link")


def _steps_to(run: Run, loss: float) -> float:
    """Return when the held-out loss was first seen to be so low; infinity if it never was."""
    steps, losses = run.curve("heldout_loss")
    return float(next(iter(steps[losses <= loss]), math.inf))


def _shown(seconds: float) -> str:
    return "never" if math.isinf(seconds) else "-" if math.isnan(seconds) else f"{seconds:.0f}"


def _figure(seconds: Mapping[Method, Sequence[float]], all_hosts: Sequence[int], links: Sequence[str]) -> Figure:
    figure, grid = figures.panels(len(all_hosts), figures.SMALL)
    for index, (axes, hosts) in enumerate(zip(grid, all_hosts, strict=True)):
        for marker, (way, values) in zip("osDv^x*P", seconds.items(), strict=False):
            times = values[index * len(links) : (index + 1) * len(links)]
            axes.plot(links, times, label=way.label, marker=marker, markersize=5, **figures.STYLES[way.style])
        axes.set(ylabel="seconds", yscale="log")
        axes.set_title(f"{hosts} hosts", fontsize="medium")
    figures.legend_above(figure, grid)
    return figure


VGG11 = replace(cv.PLAIN, options=settings("data_options.channels_last=true"))
GOALS = {
    "cifar10": Goal(VGG11, ("0.025", "0.05"), {}, loss=1.7, every=18),
    "novels": Goal(nlp.NOVELS, ("0.003", "0.006"), {"DPSGD": "0.006"}, loss=5.6, every=20),
}
EXPERIMENTS = [goal.experiment(f"slow-links-{task}", "slow-links") for task, goal in GOALS.items()]
