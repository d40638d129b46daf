"""The loss around solutions and between them, and the curvature around them (Appendix C, E.4, E.5)."""

from collections.abc import Callable, Sequence

import numpy as np
import torch
from matplotlib.figure import Figure
from torch import Tensor

from benchmarks.paper.landscape import drawing, planes
from benchmarks.paper.landscape.picture import OfEachRun, Options, Picture
from benchmarks.paper.landscape.solutions import Landscape
from benchmarks.paper.landscape.spectra import extremes
from benchmarks.paper.points import Point
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.report.table import markdown

# Bound on the error of an eigenvalue, relative to the largest one. The error itself falls as the square of the bound
# (Golub and Van Loan).
ENOUGH_FOR_A_MAP = 1e-2


class Contour(OfEachRun):
    """The loss around each solution, along two random filter-normalized directions with the same seed for all runs."""

    def points(self) -> list[Point]:
        axis = self.axis()
        return [self.place(run) | {"x": x, "y": y} for run in self.landscape.runs for y in axis for x in axis]

    def measure(self, point: Point) -> Point:
        return {"loss": self.objective.loss(self.weights(point))}

    def weights(self, point: Point) -> Tensor:
        w = self.at(point)
        x, y = (self.direction(w, number) for number in range(2))
        return w + point["x"] * x + point["y"] * y

    def draw(self, measured: Sequence[Point]) -> Figure:
        return drawing.contours({run.label: self.points_of(run, measured) for run in self.landscape.runs})

    @staticmethod
    def numbers(points: Sequence[Point]) -> dict[str, float]:
        losses = np.array([point["loss"] for point in points])
        far = np.array([max(abs(point["x"]), abs(point["y"])) for point in points])
        return {
            "loss at the solution": losses[far.argmin()],
            "least loss": _of_finite(np.min, losses),
            "median loss at the rim": _of_finite(np.median, losses[far >= far.max() - 1e-9]),
        }


class Curvature(Contour):
    """|lambda_min / lambda_max| of the Hessian on the same plane (Li et al. 2018, Section 6; "Hessian 2D projection").

    It includes all weights; Li et al. exclude biases and normalization layers.
    """

    value_options = ("seed", "lanczos_steps")

    def measure(self, point: Point) -> Point:
        w = self.weights(point)
        return {"loss": self.objective.loss(w)} | extremes(self, w, 1, ENOUGH_FOR_A_MAP)

    def draw(self, measured: Sequence[Point]) -> Figure:
        return drawing.curvature({run.label: self.points_of(run, measured) for run in self.landscape.runs})

    @staticmethod
    def numbers(points: Sequence[Point]) -> dict[str, float]:
        shares = np.array([point["negative_share"] for point in points])
        kinds: dict[str, Callable[[np.ndarray], float]] = {"least": np.min, "median": np.median, "largest": np.max}
        return {f"{name} abs(min/max)": _of_finite(kind, shares) for name, kind in kinds.items()}


class ThroughSolutions(Picture):
    """The loss on a line or plane through the solutions.

    Attributes:
        states: For each solution, its weights, then its BatchNorm statistics.
    """

    def __init__(self, landscape: Landscape, options: Options) -> None:
        super().__init__(landscape, options)
        self.states = [landscape.state(run.newest) for run in landscape.runs]
        self.labels = [run.label for run in landscape.runs]
        self.through = {"through": [self.place(run) for run in landscape.runs]}

    def loss(self, w: Tensor, *statistics: Tensor) -> float:
        for buffer, value in zip(self.objective.buffers, statistics, strict=True):
            buffer.copy_(value)
        return self.objective.loss(w)


class Plane(ThroughSolutions):
    """The loss on the plane through three solutions, or through two solutions and a random direction."""

    def __init__(self, landscape: Landscape, options: Options) -> None:
        if len(landscape.runs) not in (2, 3):
            raise UserError(f"a plane goes through two or three runs, not {len(landscape.runs)}")
        super().__init__(landscape, options)
        solutions, *statistics = zip(*self.states, strict=True)
        self.origin = solutions[0]
        self.statistics = [torch.stack(of_all).mean(0) for of_all in statistics]
        try:  # here, so that all learners raise the error if there is no plane
            self.x, self.y, self.places = planes.plane(solutions, spare=self.direction(self.origin, 0))
        except ValueError as error:
            raise UserError(f"{error}: is a run given twice, or has one diverged?") from error

    def points(self) -> list[Point]:
        axis = planes.steps(-self.options.extent, 1 + self.options.extent, self.options.points)
        return [{**self.through, "x": x, "y": y} for y in axis for x in axis]

    def measure(self, point: Point) -> Point:
        """Return the loss at a point, with the mean of the solutions' BatchNorm statistics."""
        return {"loss": self.loss(self.origin + point["x"] * self.x + point["y"] * self.y, *self.statistics)}

    def draw(self, measured: Sequence[Point]) -> Figure:
        places = dict(zip(self.labels, self.places, strict=True))
        return drawing.contours({"plane through the solutions": measured}, places)

    def table(self, measured: Sequence[Point]) -> str:
        solutions = zip(self.labels, self.places, self.states, strict=True)
        rows = [[label, f"({x:.3f}, {y:.3f})", f"{self.loss(*state):.4g}"] for label, (x, y), state in solutions]
        return markdown(["run", "place", "loss"], rows)


class Line(ThroughSolutions):
    """The loss along the line through two solutions, or from a single one along a random filter-normalized direction.

    Between two solutions BatchNorm's statistics are interpolated too.
    """

    def __init__(self, landscape: Landscape, options: Options) -> None:
        if len(landscape.runs) > 2:
            raise UserError(f"a line goes through one run or two, not {len(landscape.runs)}")
        super().__init__(landscape, options)
        if len(self.states) == 1:
            w, *statistics = self.states[0]
            self.states.append([w + self.direction(w, 0), *statistics])

    def points(self) -> list[Point]:
        beyond = self.options.extent / 2  # by default -0.5 to 1.5, as Li et al.
        axis = self.axis() if len(self.labels) == 1 else planes.steps(-beyond, 1 + beyond, self.options.points)
        return [{**self.through, "x": x} for x in axis]

    def measure(self, point: Point) -> Point:
        return {"loss": self.loss(*planes.between(self.states[0], self.states[1], point["x"]))}

    def draw(self, measured: Sequence[Point]) -> Figure:
        return drawing.line(measured, self.labels)

    def table(self, measured: Sequence[Point]) -> str:
        return markdown(["x", "loss"], [[f"{p['x']:g}", f"{p['loss']:.4g}"] for p in measured])


def _of_finite(kind: Callable[[np.ndarray], float], values: np.ndarray) -> float:
    finite = values[np.isfinite(values)]
    return float(kind(finite)) if len(finite) else float("nan")
