"""The networks whose loss landscape is measured, each with its runs, and how finely it is measured.

The paper's MNIST network at Figure 2's recipe, with SSGD* beside SSGD and DPSGD; and a network for CIFAR-10 at a rate
at which both algorithms train. Which networks the paper shows is in appendices that could not be read.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import ClassVar

from benchmarks.paper import cv, figure_2
from benchmarks.paper.cells import DPSGD, SSGD
from benchmarks.paper.experiment import Scale
from benchmarks.paper.launch import Job
from benchmarks.paper.measurement import Measurement, of_landscape

LEARNERS: dict[Scale, int] = {"cpu": 2, "paper": 16}  # that divide the points


class Scene(ABC):
    """A network, whose runs of one seed are compared."""

    name: ClassVar[str]
    runs: ClassVar[str]  # the folder of the run folders
    periods: ClassVar[Mapping[Scale, Sequence[int]]]  # steps with which periods of training end
    options: ClassVar[Mapping[str, tuple[str, ...]]]  # of `landscape.py`, for each kind of picture
    needs_data: ClassVar[Collection[Scale]] = ()

    @abstractmethod
    def ended(self, scale: Scale, seed: int) -> tuple[Job, ...]:
        """The runs that are measured where they end."""

    @abstractmethod
    def along(self, scale: Scale, seed: int) -> tuple[Job, ...]:
        """The runs that are measured along training."""

    def measurement(self, what: str, scale: Scale, seed: int, runs: tuple[Job, ...]) -> Measurement:
        return of_landscape(self.name.lower(), what, seed, runs, LEARNERS[scale], *self.options[what])


class Mnist(Scene):
    """The paper's scale is that of two cores here."""

    name = "MNIST"
    runs = "figure-2"
    periods: ClassVar[Mapping[Scale, Sequence[int]]] = {"cpu": figure_2.PERIODS, "paper": figure_2.PERIODS}
    options: ClassVar[Mapping[str, tuple[str, ...]]] = {
        "contour": ("--points", "41"),
        "curvature": ("--points", "11", "--lanczos-steps", "40"),
        "eigenvalues": ("--top", "10", "--probes", "16"),
        "density": (),
        "smoothing": (),
    }

    def ended(self, scale: Scale, seed: int) -> tuple[Job, ...]:
        kinds = ("ssgd", figure_2.ssgd_star(figure_2.BEST_NOISE), "dpsgd")
        return tuple(figure_2.job(kind, seed) for kind in kinds)

    def along(self, scale: Scale, seed: int) -> tuple[Job, ...]:
        return figure_2.job("ssgd", seed), figure_2.job("dpsgd-hessian", seed)


def _at_once(samples: int) -> tuple[str, ...]:
    return ("--samples", str(samples), "--batch-size", str(samples))


class Cifar10(Scene):
    name = "CIFAR-10"
    runs = "landscape-cifar10"
    # The end of the warm-up, and the first cut of the rate
    periods: ClassVar[Mapping[Scale, Sequence[int]]] = {"cpu": (27, 144), "paper": (60, 960)}
    needs_data = ("cpu", "paper")
    # A Hessian-vector product takes forty times as long as on MNIST. All samples are one batch, so that its gradient is
    # computed once.
    options: ClassVar[Mapping[str, tuple[str, ...]]] = {
        "contour": ("--points", "21", "--batch-size", "500"),
        "curvature": ("--points", "7", "--lanczos-steps", "40", *_at_once(500)),
        "eigenvalues": ("--top", "10", "--probes", "16", *_at_once(1000)),
        "density": ("--lanczos-steps", "40", "--probes", "4", *_at_once(1000)),
        "smoothing": _at_once(500),
    }
    rate = 8  # base rates: both algorithms train, at CPU scale by Table 3
    # Checkpoints along training, and instruments, which are costly where every learner's deviation goes through H
    watch: ClassVar[Mapping[Scale, tuple[str, ...]]] = {
        "cpu": ("--checkpoint-every", "18", "--diagnostics-every", "18", "--diagnostics-samples", "1000"),
        "paper": ("--checkpoint-every", "240", "--diagnostics-every", "60", "--diagnostics-samples", "4096"),
    }
    equation_5 = ("--set", "diagnostics_hessian=true")

    def ended(self, scale: Scale, seed: int) -> tuple[Job, ...]:
        net = cv.PLAIN if scale == "cpu" else cv.EFFICIENTNET
        batch = cv.BATCHES[scale][-1]
        ssgd, dpsgd = (cv.cell(scale, net, batch, self.rate, method).job(seed) for method in (SSGD, DPSGD))
        watch = (*self.watch[scale], "--keep", "0", "--diagnostics")
        return (
            replace(ssgd, arguments=(*ssgd.arguments, *watch)),
            replace(dpsgd, arguments=(*dpsgd.arguments, *watch, *self.equation_5)),
        )

    def along(self, scale: Scale, seed: int) -> tuple[Job, ...]:
        return self.ended(scale, seed)
