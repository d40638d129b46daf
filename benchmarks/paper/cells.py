"""Cells of a table: a network at several rates, batch sizes or warm-ups, trained by several algorithms.

A rate is a multiple of the base rate, as in the paper: 32x.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import product

from benchmarks.paper.launch import Job

LEARNERS = 16  # Section 4
SHORT = {"batch": "bs", "rate": "", "warm-up": "warmup"}  # headings, as names of run folders have them


def settings(*changes: str) -> tuple[str, ...]:
    """Return the arguments for changes to a recipe, each as KEY=VALUE."""
    return tuple(word for change in changes for word in ("--set", change))


def file_name(label: str) -> str:
    return re.sub("[^a-z0-9.-]", "", label.lower().replace("*", "-star").replace(" ", "-"))


@dataclass(frozen=True)
class Method:
    """An algorithm and its optimizer.

    Attributes:
        arguments: What it needs beside the recipe.
    """

    label: str
    arguments: tuple[str, ...]
    style: str  # a key of `figures.STYLES`


SSGD = Method("SSGD", ("--algo", "ssgd"), "ssgd")
DPSGD = Method("DPSGD", ("--algo", "dpsgd"), "dpsgd")
BOTH = (SSGD, DPSGD)


def dpsgd(label: str, *changes: str, style: str = "dpsgd") -> Method:
    return Method(label, (*DPSGD.arguments, *settings(*changes)), style)


def on_topology(algo: str, topology: str) -> Method:
    name = {"dpsgd": "DPSGD", "adpsgd": "AD-PSGD"}[algo]
    return Method(f"{name}, {topology}", ("--algo", algo, "--topology", topology), algo)


def ssgd_star(std: float) -> Method:
    return Method(f"SSGD* ({std:g})", ("--algo", "ssgd-star", "--noise-std", f"{std:g}"), "ssgd-star")


def with_noise(*stds: float) -> tuple[Method, ...]:
    """Return SSGD, DPSGD, and SSGD* with each of these noises."""
    return (*BOTH, *map(ssgd_star, sorted(stds)))


@dataclass(frozen=True)
class Net:
    """A network, and the recipe of benchmarks/`area` that it is trained by."""

    label: str
    area: str
    recipe: str
    options: tuple[str, ...] = ()


@dataclass(frozen=True)
class Cell:
    """The runs of a table's cell, which differ only in the seed.

    Attributes:
        row: Headings and entries of the table's row, such as (("batch", "512"), ("rate", "16x")).
        arguments: Command-line arguments for the row's settings, and any others.
        folder_name: The name of the run folders; by default made from network, row and method.
        baseline: Whether this is a reference run, which is not part of the sweep.
        hosts, link: See `Job`.
    """

    net: Net
    method: Method
    learners: int
    row: tuple[tuple[str, str], ...] = ()
    arguments: tuple[str, ...] = ()
    folder_name: str = ""
    baseline: bool = False
    hosts: int = 1
    link: str = ""

    @property
    def name(self) -> str:
        entries = "-".join(SHORT.get(heading, heading) + entry for heading, entry in self.row)
        return self.folder_name or f"{file_name(self.net.label)}-{entries}-{file_name(self.method.label)}"

    @property
    def place(self) -> str:
        """The row as text: "batch 512, rate 16x"."""
        return ", ".join(map(" ".join, self.row))

    @property
    def swept_value(self) -> str:
        """The last entry of the row, which is what an experiment varies: "16x"."""
        return self.row[-1][1]

    @property
    def x(self) -> float:
        return float(self.swept_value.removesuffix("x"))

    def plus(self, *arguments: str) -> Cell:
        return replace(self, arguments=(*self.arguments, *arguments))

    def job(self, seed: int) -> Job:
        """Return the run of a seed."""
        argv = ("--recipe", self.net.recipe, *self.net.options, *self.method.arguments, *self.arguments)
        name = f"{self.name}-seed{seed}"
        script = f"benchmarks/{self.net.area}/train.py"
        seeded = (*argv, "--seed", str(seed))
        return Job(name, script, self.learners, seeded, self.hosts, self.link)


def by_rate(nets: Iterable[Net], batch: int, rates: Iterable[float], methods: Iterable[Method] = BOTH) -> list[Cell]:
    """Return cells at a batch size and several peak rates.

    Args:
        rates: In base rates of the recipe.
    """
    return [
        Cell(
            net,
            method,
            LEARNERS,
            (("batch", str(batch)), ("rate", rate)),
            ("--batch-size", str(batch), "--lr-scale", rate),
        )
        for net, rate, method in product(nets, [f"{rate:g}x" for rate in rates], methods)
    ]


def by_batch(nets: Iterable[Net], batches: Iterable[int], base: int) -> list[Cell]:
    """Return cells with linear scaling: the rate is the batch divided by `base`, in base rates."""
    return [cell for net, batch in product(nets, batches) for cell in by_rate([net], batch, [batch / base])]


def by_warmup(nets: Iterable[Net], warmups: Iterable[int], methods: Iterable[Method] = BOTH) -> list[Cell]:
    return [
        Cell(net, method, LEARNERS, (("warm-up", warmup),), ("--warmup", warmup))
        for net, warmup, method in product(nets, map(str, warmups), methods)
    ]
