"""Training over slow links: time to a held-out loss, for what people use there and for DPSGD.

These methods wait for no message that may be late, so how the loss falls with the steps does not depend on the network.
So each method is trained once, on one host, and its steps are timed between emulated hosts with links of several rates.
The time to a loss is the product of the two.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from benchmarks.paper.cells import SSGD, Method, Net, dpsgd
from benchmarks.paper.experiment import Experiment, Line, Scale
from benchmarks.paper.launch import Job, Loaded, Place
from benchmarks.paper.runtime import seconds_a_step
from benchmarks.two_hosts import netns
from horovod_dpsgd.report import figures, table
from horovod_dpsgd.report.runs import Run

if TYPE_CHECKING:
    from matplotlib.figure import Figure

LEARNERS = 4
ROUND = 10  # steps between two exchanges of the methods that do not exchange at every step
TIMED = 21  # steps
HOSTS = (2, 4)
LINKS = ("1gbit", "100mbit", "20mbit")
# Starts a learner as torchrun does, under mpirun, which reaches the other hosts
AS_TORCHRUN = (
    "RANK=$OMPI_COMM_WORLD_RANK WORLD_SIZE=$OMPI_COMM_WORLD_SIZE LOCAL_RANK=$OMPI_COMM_WORLD_LOCAL_RANK "
    'MASTER_ADDR=${0%%,*} MASTER_PORT=29500 TORCHELASTIC_RUN_ID=none GLOO_SOCKET_IFNAME=${0#*,} exec "$@"'
)


IN_ROUNDS = f"local_steps={ROUND}"
AFTER = "mix_after_update=true"


@dataclass(frozen=True)
class Way(Method):
    """A way of training. uses_mpi: else torch.distributed connects the learners."""

    uses_mpi: bool = True


DDP = Way("DDP", SSGD.arguments, "ssgd", uses_mpi=False)
HOROVOD = Way("Horovod", SSGD.arguments, "ssgd")  # the same steps as DDP's
WAYS = (
    DDP,
    Way("DDP, PowerSGD", (*SSGD.arguments, "--set", "power_sgd_rank=2"), "ssgd-star", uses_mpi=False),
    Way("local SGD", dpsgd("topology=complete", IN_ROUNDS, AFTER), "ssgd-lamb"),
    Way("DiLoCo", dpsgd("topology=complete", IN_ROUNDS, AFTER, "outer_lr=0.7", "outer_momentum=0.5"), "dpsgd-lamb"),
    Way("DPSGD", dpsgd("topology=matching"), "dpsgd"),
    Way("DPSGD, 10th, bfloat16", dpsgd("topology=matching", IN_ROUNDS, "compression=bfloat16"), "adpsgd"),
    Way(
        "DPSGD, 10th, delayed",
        dpsgd("topology=matching", IN_ROUNDS, f"mixing_delay={ROUND - 1}"),
        "dpsgd-mixed-moments",
    ),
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

    def best(self, way: Way) -> str:
        return self.others.get(way.label, self.rates[0])


GOALS = {
    "cifar10": Goal(
        Net("VGG11, narrow", "benchmarks/cv/train.py", "cifar10-cpu", ("--set", "data_options.channels_last=true")),
        ("0.025", "0.05"), {}, 1.7, 18,
    ),
    "novels": Goal(
        Net("small transformer, novels", "benchmarks/nlp/train.py", "novels-cpu"),
        ("0.003", "0.006"), {"DPSGD": "0.006"}, 5.6, 20,
    ),
}  # fmt: skip


@dataclass(frozen=True)
class Training(Job):
    """A run between hosts that are connected by a link of this rate, or on one host."""

    uses_mpi: bool
    hosts: int = 1
    link: str = ""

    def start(self, place: Place) -> list[str]:
        if self.hosts == 1:
            words, meeting = place.start(self.learners)[:-1], "127.0.0.1,lo"
        else:
            words, meeting = netns.mpirun(self.learners, self.link, self.hosts), "10.77.0.1,eth0"
        return [*words, *(() if self.uses_mpi else ("sh", "-c", AS_TORCHRUN, meeting)), sys.executable]

    def impossible(self, place: Place) -> str | None:
        return netns.why_not() if self.hosts > 1 else None


def training(goal: Goal, way: Way, rate: str, seed: int) -> Training:
    words = ("--recipe", goal.net.recipe, *goal.net.options, *way.arguments, "--lr", rate, "--seed", str(seed))
    often = ("--eval-every", str(goal.every), "--set", "eval_own=false", "--checkpoint-every", "0")
    return Training(f"{_name(goal, way)}-{rate}-seed{seed}", goal.net.script, LEARNERS, (*words, *often), way.uses_mpi)


def timing(goal: Goal, way: Way, hosts: int, link: str) -> Training:
    words = ("--recipe", goal.net.recipe, *goal.net.options, *way.arguments, "--lr", goal.rates[0])
    short = ("--max-steps", str(TIMED), "--set", "eval_own=false", "--checkpoint-every", "0")
    name = f"{_name(goal, way)}-{hosts}-hosts-{link}"
    return Training(name, goal.net.script, LEARNERS, (*words, *short), way.uses_mpi, hosts, link)


def _name(goal: Goal, way: Way) -> str:
    return f"slow-links-{goal.net.recipe}-{way.file_name}"


def jobs(goal: Goal, _scale: Scale, seeds: Sequence[int]) -> list[Job]:
    """Return the training runs seed by seed, then the timed ones. Those of one launch follow each other."""
    first = [training(goal, way, rate, seeds[0]) for way in WAYS for rate in goal.rates]
    others = [training(goal, way, goal.best(way), seed) for seed in seeds[1:] for way in WAYS]
    timed = [timing(goal, way, hosts, link) for hosts in HOSTS for link in LINKS for way in (*WAYS, HOROVOD)]
    every: list[Training] = [*first, *others, *timed]
    return [*sorted(every, key=lambda job: (job.hosts, job.link, job.uses_mpi))]


def report(goal: Goal, name: str, _scale: Scale, loaded: Loaded, folder: Path) -> str:
    runs = {run.folder.name: run for run in loaded.runs}
    places = list(product(HOSTS, LINKS))
    rows, seconds = [], {}
    for way in (*WAYS, HOROVOD):
        trained = _trained(goal, DDP if way is HOROVOD else way, runs)
        steps = [_steps_to(run, goal.loss) for run in trained]
        timed = [runs.get(timing(goal, way, *place).name) for place in places]
        seconds[way] = [float(np.median(steps)) * seconds_a_step(run) if run else math.nan for run in timed]
        never = f", {steps.count(math.inf)} never" if math.inf in steps else ""
        first = trained[0].result
        sent = f"{first['bytes_sent_per_step'] / 1e6:.2f}"
        row = [way.label, str(first["lr"]), table.median_and_range(steps, 0) + never, sent]
        rows.append([*row, *map(_shown, seconds[way])])
    figures.save(_figure(seconds), folder / name)
    header = [
        "way",
        "rate",
        f"steps to a loss of {goal.loss}",
        "MB a step",
        *(f"{n} hosts, {link}" for n, link in places),
    ]
    words = f"{goal.net.label}, {LEARNERS} learners: seconds to a held-out loss of {goal.loss}, by hosts and links."
    return f"{words}\n\n{table.markdown(header, rows)}\n\n![seconds by link]({name}.png)"


def _trained(goal: Goal, way: Way, runs: Mapping[str, Run]) -> list[Run]:
    """Return the runs of every seed at the way's best rate."""
    start = f"{_name(goal, way)}-{goal.best(way)}-seed"
    return [run for name, run in runs.items() if name.startswith(start)]


def _steps_to(run: Run, loss: float) -> float:
    """Return when the held-out loss was first seen to be so low; infinity if it never was."""
    steps, losses = run.curve("heldout_loss")
    return float(next(iter(steps[losses <= loss]), math.inf))


def _shown(seconds: float) -> str:
    return "never" if math.isinf(seconds) else "-" if math.isnan(seconds) else f"{seconds:.0f}"


def _figure(seconds: Mapping[Way, Sequence[float]]) -> Figure:
    figure, grid = figures.panels(len(HOSTS), figures.SMALL)
    for index, (axes, hosts) in enumerate(zip(grid, HOSTS, strict=True)):
        for marker, (way, values) in zip("osDv^x*P", seconds.items(), strict=False):
            times = values[index * len(LINKS) : (index + 1) * len(LINKS)]
            axes.plot(LINKS, times, label=way.label, marker=marker, markersize=5, **figures.STYLES[way.style])
        axes.set(ylabel="seconds", yscale="log")
        axes.set_title(f"{hosts} hosts", fontsize="medium")
    figures.legend_above(figure, grid)
    return figure


def _about(_scale: Scale, run: Run) -> Line:
    return {"run": run.folder.name}


EXPERIMENTS = {
    name: Experiment(
        "time to a loss over slow links",
        "1 h",
        partial(jobs, goal),
        partial(report, goal, name),
        "slow-links",
        needs_data=("cpu", "paper"),
        about=_about,
    )
    for name, goal in {f"slow-links-{task}": goal for task, goal in GOALS.items()}.items()
}
