"""Base classes of the pictures of a loss landscape: points to measure, and a figure and a table of the results."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
from torch import Tensor

from benchmarks.paper.landscape import planes
from benchmarks.paper.landscape.solutions import Landscape, Run, identity
from benchmarks.paper.points import Point
from horovod_dpsgd.report.table import markdown
from horovod_dpsgd.training.checkpoint import Manifest

if TYPE_CHECKING:
    from matplotlib.figure import Figure


@dataclass(frozen=True)
class Options:
    """Options of all pictures.

    points: number along an axis; extent: length of an axis, in lengths of the direction; seed: for directions and
    random vectors; top: number of largest eigenvalues; probes: number of random vectors; lanczos_steps: Hessian-vector
    products per random vector; sigma: standard deviation of the smoothing, None: that of the learners' weights; pairs:
    number of samples of the smoothing.
    """

    points: int = 21
    extent: float = 1.0
    seed: int = 0
    top: int = 5
    probes: int = 8
    lanczos_steps: int = 80
    sigma: float | None = None
    pairs: int = 8


class Picture(ABC):
    """One kind of picture of several runs. The constructor raises UserError for unsuitable runs."""

    value_options: tuple[str, ...] = ("seed",)  # options that change the value at a point

    def __init__(self, landscape: Landscape, options: Options) -> None:
        self.landscape, self.options = landscape, options
        self.objective = landscape.objective

    @property
    def setup(self) -> Point:
        recipe = self.landscape.runs[0].recipe
        about = {"task": recipe.task, "data": self.landscape.task.data, "model": recipe.model}
        options = {name: getattr(self.options, name) for name in self.value_options}
        return about | {"samples": self.objective.samples} | options

    @abstractmethod
    def points(self) -> list[Point]:
        """Return the points to measure."""

    @abstractmethod
    def measure(self, point: Point) -> Point:
        """Return the values at a point. Called by one learner only."""

    @abstractmethod
    def draw(self, measured: Sequence[Point]) -> Figure:
        """Return the figure."""

    @abstractmethod
    def table(self, measured: Sequence[Point]) -> str:
        """Return the numbers as a Markdown table."""

    def points_of(self, run: Run, measured: Sequence[Point]) -> list[Point]:
        return [point for point in measured if point["run"] == run.name]

    def place(self, run: Run, manifest: Manifest | None = None) -> Point:
        """Return the keys that identify a checkpoint of a run; default: the newest."""
        manifest = manifest or run.newest
        return {"run": run.name, "step": manifest.step, "checkpoint": identity(manifest)}

    def at(self, point: Point) -> Tensor:
        """Return the newest solution of the point's run, and load its BatchNorm statistics into the model."""
        return self.landscape.enter(self.landscape.run(point["run"]).newest)

    @property
    def names(self) -> dict[str, tuple[str, str]]:
        """Return label and algorithm of each run, by name."""
        return {run.name: (run.label, run.recipe.algo) for run in self.landscape.runs}

    def axis(self) -> list[float]:
        return planes.steps(-self.options.extent, self.options.extent, self.options.points)


class OfEachRun(Picture):
    """A picture whose table has a row of numbers for each run."""

    @staticmethod
    @abstractmethod
    def numbers(points: Sequence[Point]) -> dict[str, float]:
        """Return the numbers of one run by column heading; NaN where there is none."""

    def table(self, measured: Sequence[Point]) -> str:
        rows = {run.label: self.numbers(self.points_of(run, measured)) for run in self.landscape.runs}
        headings = list(next(iter(rows.values())))
        return markdown(["run", *headings], [[label, *map(number, values.values())] for label, values in rows.items()])


def number(value: float) -> str:
    """Format a number for tables; "-" if it is not finite."""
    return f"{value:.4g}" if np.isfinite(value) else "-"
