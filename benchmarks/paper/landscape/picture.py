"""Base classes of the pictures of a loss landscape: points to measure, and a figure and a table of the results."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from matplotlib.figure import Figure
from torch import Tensor

from benchmarks.paper.landscape import planes
from benchmarks.paper.landscape.solutions import Landscape, TrainedRun, identity
from benchmarks.paper.points import Point
from horovod_dpsgd.job.seeds import generator
from horovod_dpsgd.report.table import markdown
from horovod_dpsgd.training.storage.checkpoints.manifest import Manifest


def _option(default: float | None, means: str, least: int | None = 1) -> Any:
    """Declare an option.

    Args:
        means: Its help text.
        least: The minimum of an integer; None for any positive number.
    """
    return field(default=default, metadata={"means": means, "least": least})


@dataclass(frozen=True)
class Options:
    """Options of all pictures, and so of `landscape.py`."""

    points: int = _option(21, "number of points per axis", least=2)
    extent: float = _option(1.0, "length of an axis, in lengths of the direction", least=None)
    seed: int = _option(0, "seed of directions and random vectors", least=0)
    top: int = _option(5, "number of largest eigenvalues")
    probes: int = _option(8, "random vectors for trace and density")
    lanczos_steps: int = _option(80, "Hessian-vector products for a spectrum, at most")
    sigma: float | None = _option(None, "width of the smoothing; if None, the spread of the learners", least=None)
    pairs: int = _option(8, "samples of the smoothing")


class Picture(ABC):
    """One kind of picture of several runs. The constructor raises UserError for unsuitable runs."""

    value_options: tuple[str, ...] = ("seed",)  # options that change the value at a point

    def __init__(self, landscape: Landscape, options: Options) -> None:
        self.landscape = landscape
        self.options = options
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

    def points_of(self, run: TrainedRun, measured: Sequence[Point]) -> list[Point]:
        return [point for point in measured if point["run"] == run.name]

    def place(self, run: TrainedRun, manifest: Manifest | None = None) -> Point:
        """Return the keys that identify a checkpoint of a run; default: the newest."""
        saved = manifest or run.newest
        return {"run": run.name, "step": saved.step, "checkpoint": identity(saved)}

    def at(self, point: Point) -> Tensor:
        """Return the newest solution of the point's run, and load its BatchNorm statistics into the model."""
        return self.landscape.enter(self.landscape.run(point["run"]).newest)

    @property
    def names(self) -> dict[str, tuple[str, str]]:
        """Return label and algorithm of each run, by name."""
        return {run.name: (run.label, run.recipe.algo) for run in self.landscape.runs}

    def direction(self, w: Tensor, number: int) -> Tensor:
        """Return a random filter-normalized direction at w, from the same numbers for all runs."""
        return planes.filter_normalized(self.objective, w, generator("direction", self.options.seed, number))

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
