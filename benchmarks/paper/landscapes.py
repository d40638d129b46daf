"""The loss landscape around the solutions of SSGD and DPSGD (Appendices C and E.4), and its Hessian; eq. 5, the
effective rate and the smoothing of Theorem 1 during training.

Runs need their checkpoints until they are measured. Reports need only the points that were measured.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import numpy as np

from benchmarks.paper import periods
from benchmarks.paper.experiment import Experiment, Scale
from benchmarks.paper.landscape import drawing
from benchmarks.paper.landscape.picture import OfEachRun
from benchmarks.paper.landscape.spectra import Density, Eigenvalues, probes
from benchmarks.paper.landscape.surfaces import Contour, Curvature
from benchmarks.paper.launch import Job, Loaded
from benchmarks.paper.points import Point
from benchmarks.paper.scenes import Cifar10, Mnist, Scene
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.report import figures, table
from horovod_dpsgd.report.runs import Run, by_settings

RESULTS = "landscape"


CONTOURS = (
    "The loss around the solution w_a of each run, on a plane of two random directions, filter by filter as long as "
    "the weights (Li et al. 2018): at 1 on an axis a filter has moved by its own length. Median and range over seeds; "
    "the figure is of the first."
)
SPECTRA = (
    "The Hessian of the training loss at the solution w_a of each run: ends of its spectrum (Lanczos), trace "
    "(Hutchinson), shares of its eigenvalues (stochastic Lanczos quadrature). Median and range over seeds."
)
CURVATURE = (
    "The ratio |lambda_min / lambda_max| on the plane of the contours around each solution, over all of its points; "
    "the figure is of the first seed:"
)
DYNAMICS = (
    "Effective learning rate, and DPSGD's noise with both sides of eq. 5, at the steps where the run measured them. Of "
    "each run the median over the steps of a period, and of those the median and range."
)
THEOREM_1 = (
    "Theorem 1 at checkpoints: sigma, the standard deviation of one weight between learners; the smoothness of the "
    "loss L and of the smoothed loss that DPSGD descends, at w_a in the worst direction found; and the bound 2G/sigma "
    "with the largest gradient met for G. A rate is safe up to the inverse of the smoothness. Median and range over "
    "seeds."
)
PAPER_LANDSCAPE = (
    "The paper's (Section 2.2): DPSGD's noise helps to find flat minima with better generalization; its contours are "
    "in appendices that could not be read."
)
PAPER_HESSIAN = "The paper's are in appendices that could not be read."
PAPER_PROGRESSION = (
    "The paper's (Sections 2.1 and 2.2): alpha_e is reduced early, when gradients are large, and recovers to alpha; "
    "the smoothing is strong at first and becomes weaker as training progresses."
)


@dataclass(frozen=True)
class Columns:
    """Columns of a table. what: the kind of picture; headings: the names of its numbers, which head the columns."""

    what: str
    picture: type[OfEachRun]
    headings: Sequence[str]


class Seen:
    """The runs that were measured for all of these kinds of pictures. Raises UserError if there is none."""

    def __init__(self, loaded: Loaded, *whats: str) -> None:
        self._measured = loaded.measured
        self.runs = [run for run in loaded.runs if all(self.of(run, what) for what in whats)]
        if not self.runs:
            raise UserError(f"no run has been measured yet: {', '.join(whats)}")

    def groups(self) -> Iterator[tuple[str, list[Run]]]:
        """Return the name of each algorithm, and its runs."""
        return ((group[0].label, group) for group in by_settings(self.runs))

    @property
    def first_of_each(self) -> list[Run]:
        return [group[0] for _, group in self.groups()]

    def of(self, run: Run, what: str) -> list[Point]:
        """Return the points of a run. Measurements of the same point count once: the newest is first in its file."""
        points: dict[str, Point] = {}
        for measured in self._measured:
            for point in measured.points if measured.name == what else []:
                if point["run"] == run.folder.name:
                    points.setdefault(repr([point.get(key) for key in NAMING]), point)
        return list(points.values())

    def samples(self, *whats: str) -> str:
        """Return a sentence with the number of training samples of each kind of measurement."""
        numbers = {measured.name: measured.setup["samples"] for measured in self._measured if measured.name in whats}
        if len(set(numbers.values())) == 1:
            return f"Measured on {next(iter(numbers.values())):,} training samples, not augmented."
        return "Training samples, not augmented: " + ", ".join(f"{what} {n:,}" for what, n in numbers.items()) + "."

    def labels(self, runs: Sequence[Run]) -> dict[str, tuple[str, str]]:
        return {run.folder.name: (run.label, run.result["algo"]) for run in runs}

    def table(self, *columns: Columns) -> str:
        """Return a table with a line for each algorithm: median and range over seeds."""
        rows = []
        for label, group in self.groups():
            row = [label, str(len(group)), table.median_and_range([run.error_percent for run in group])]
            for some in columns:
                numbers = [some.picture.numbers(self.of(run, some.what)) for run in group]
                row += [_in_three_digits([values[heading] for values in numbers]) for heading in some.headings]
            rows.append(row)
        headings = [heading for some in columns for heading in some.headings]
        return table.markdown(["algorithm", "runs", "held-out error %", *headings], rows)


def _in_three_digits(values: Sequence[float]) -> str:
    return table.median_and_range(values, 3, "g")


NAMING = ("step", "x", "y", "of", "probe")  # keys that tell a run's points apart


@dataclass(frozen=True)
class Study(ABC):
    """An experiment: some kinds of pictures of a scene's runs. name: that of the experiment, and of its files."""

    scene: Scene
    name: str
    cost: str

    about: ClassVar[str]
    pictures: ClassVar[tuple[str, ...]]

    def runs(self, scale: Scale, seed: int) -> tuple[Job, ...]:
        return self.scene.ended(scale, seed)

    def jobs(self, scale: Scale, seeds: Sequence[int]) -> list[Job]:
        """Return the runs of each seed, followed by their measurements."""
        jobs: list[Job] = []
        for seed in seeds:
            runs = self.runs(scale, seed)
            jobs += [*runs, *(self.scene.measurement(what, scale, seed, runs) for what in self.pictures)]
        return jobs

    @abstractmethod
    def report(self, scale: Scale, loaded: Loaded, folder: Path) -> str:
        """Write the figures to a folder; return the tables as Markdown."""

    def experiment(self) -> Experiment:
        return Experiment(
            f"{self.scene.name}: {self.about}",
            self.cost,
            self.jobs,
            self.report,
            self.scene.runs,
            needs_data=self.scene.needs_data,
            results=RESULTS,
        )


class Landscape(Study):
    about = "contours of the loss around solutions"
    pictures = ("contour",)

    def report(self, scale: Scale, loaded: Loaded, folder: Path) -> str:
        seen = Seen(loaded, "contour")
        panels = {run.label: seen.of(run, "contour") for run in seen.first_of_each}
        figures.save(drawing.contours(panels), folder / self.name)
        headings = ("loss at the solution", "median loss at the rim")
        return "\n\n".join(
            [
                f"{CONTOURS} {seen.samples('contour')}",
                seen.table(Columns("contour", Contour, headings)),
                f"![contours of the loss]({self.name}.png)",
                PAPER_LANDSCAPE,
            ]
        )


class Hessian(Study):
    about = "eigenvalues, trace, density, map"
    pictures = ("eigenvalues", "density", "curvature")

    def report(self, scale: Scale, loaded: Loaded, folder: Path) -> str:
        seen = Seen(loaded, *self.pictures)
        top = {run.folder.name: seen.of(run, "eigenvalues")[0]["top"] for run in seen.runs}
        figures.save(drawing.eigenvalues(top, seen.labels(seen.runs)), folder / f"{self.name}-eigenvalues")
        pooled = {
            label: probes([p for run in group for p in seen.of(run, "density")]) for label, group in seen.groups()
        }
        styles = {label: (label, group[0].result["algo"]) for label, group in seen.groups()}
        figures.save(drawing.densities(pooled, styles), folder / f"{self.name}-density")
        panels = {run.label: seen.of(run, "curvature") for run in seen.first_of_each}
        ratios = ("least abs(min/max)", "median abs(min/max)", "largest abs(min/max)")
        figures.save(drawing.curvature(panels), folder / f"{self.name}-map")
        return "\n\n".join(
            [
                f"{SPECTRA} {seen.samples(*self.pictures)}",
                seen.table(
                    Columns("eigenvalues", Eigenvalues, ("largest eigenvalue", "smallest", "abs(min/max)", "trace")),
                    Columns("density", Density, ("% above 0.01 of largest",)),
                ),
                f"![the largest eigenvalues]({self.name}-eigenvalues.png)",
                f"![density of the eigenvalues]({self.name}-density.png)",
                CURVATURE,
                seen.table(Columns("curvature", Curvature, ratios)),
                f"![|lambda_min / lambda_max| around the solutions]({self.name}-map.png)",
                PAPER_HESSIAN,
            ]
        )


class Progression(Study):
    about = "eq. 5, effective rate, smoothing by step"
    pictures = ("smoothing",)

    def runs(self, scale: Scale, seed: int) -> tuple[Job, ...]:
        return self.scene.along(scale, seed)

    def report(self, scale: Scale, loaded: Loaded, folder: Path) -> str:
        everyone = Seen(loaded)  # also those that were not measured: they have logs
        seen = Seen(loaded, "smoothing")
        figures.save(figures.progression(everyone.runs, everyone.runs[0].result["lr"]), folder / self.name)
        points = {run.folder.name: seen.of(run, "smoothing") for run in seen.runs}
        figures.save(drawing.smoothing(points, seen.labels(seen.runs)), folder / f"{self.name}-smoothing")
        return "\n\n".join(
            [
                DYNAMICS,
                _dynamics_table(everyone, self.scene.periods[scale]),
                f"![effective rate and noise along training]({self.name}.png)",
                f"{THEOREM_1} {seen.samples('smoothing')}",
                _smoothing_table(seen),
                f"![smoothness along training]({self.name}-smoothing.png)",
                PAPER_PROGRESSION,
            ]
        )


RATE = {"alpha_e / peak alpha": periods.of_peak_rate("effective_lr")}
NOISE = {
    **periods.NOISE_RATIOS,
    "right side of eq. 5 / Delta(2)": periods.ratio("noise_2_hessian", "noise_2"),
}


def _dynamics_table(seen: Seen, ends: Sequence[int]) -> str:
    rows = []
    for label, group in seen.groups():
        quantities = RATE | (NOISE if group[0].result["algo"] == "dpsgd" else {})
        rows += [[label, *row] for row in periods.rows(group, ends, quantities)]
    return table.markdown(["algorithm", "quantity", *periods.headings(ends)], rows)


def _smoothing_table(seen: Seen) -> str:
    keys = ("sigma", "loss", "smoothness", "smoothed_smoothness", "bound")
    rows = []
    for label, group in seen.groups():
        by_step: dict[int, list[Point]] = {}
        for run in group:
            for point in seen.of(run, "smoothing"):
                by_step.setdefault(point["step"], []).append(point)
        for step, points in sorted(by_step.items()):
            numbers = ([point.get(key, np.nan) for point in points] for key in keys)
            rows.append([label, str(step), *map(_in_three_digits, numbers)])
    header = ["algorithm", "step", "sigma", "L", "smoothness of L", "of L smoothed", "2G/sigma"]
    return table.markdown(header, rows)


STUDIES = (
    Landscape(Mnist(), "landscape", "20 min"),
    Hessian(Mnist(), "hessian", "30 min"),
    Progression(Mnist(), "progression", "30 min"),
    Landscape(Cifar10(), "landscape-cifar10", "1 h"),
    Hessian(Cifar10(), "hessian-cifar10", "40 min"),
    Progression(Cifar10(), "progression-cifar10", "30 min"),
)
EXPERIMENTS = {study.name: study.experiment() for study in STUDIES}
