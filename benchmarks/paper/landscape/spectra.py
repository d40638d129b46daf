"""The Hessian at solutions: its extreme eigenvalues, its trace, and the distribution of its eigenvalues."""

import math
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

import numpy as np
from matplotlib.figure import Figure
from torch import Tensor

from benchmarks.paper.landscape import drawing, hessian
from benchmarks.paper.landscape.objective import mean_and_error
from benchmarks.paper.landscape.picture import OfEachRun, Picture, number
from benchmarks.paper.landscape.solutions import TrainedRun
from benchmarks.paper.landscape.stability import largest_stable_rate
from benchmarks.paper.points import Point
from horovod_dpsgd import topology
from horovod_dpsgd.job.seeds import generator
from horovod_dpsgd.report.table import markdown

NEAR_0 = 0.01  # of the largest eigenvalue


class Eigenvalues(OfEachRun):
    """The extreme eigenvalues and the trace of the Hessian at each solution."""

    value_options = ("seed", "lanczos_steps", "top")

    def points(self) -> list[Point]:
        numbers = range(self.options.probes)
        ends = [self.place(run) | {"of": "ends"} for run in self.landscape.runs]
        return ends + [self.place(run) | {"of": "trace", "probe": i} for run in self.landscape.runs for i in numbers]

    def measure(self, point: Point) -> Point:
        w = self.at(point)
        if point["of"] == "ends":
            return {"loss": self.objective.loss(w)} | extremes(self, w, self.options.top)
        signs = self.objective.signs(generator("trace probe", self.options.seed, point["probe"]))
        with self.objective.hessian(w) as apply:
            return {"trace": hessian.trace_probe(apply, signs)}

    def draw(self, measured: Sequence[Point]) -> Figure:
        ends = {point["run"]: point for point in measured if point["of"] == "ends"}
        return drawing.eigenvalues({name: ends[name]["top"] for name in self.names}, self.names)

    @staticmethod
    def numbers(points: Sequence[Point]) -> dict[str, float]:
        end, *probes = points
        trace, error = mean_and_error([point["trace"] for point in probes])
        return {
            "loss": end["loss"],
            "largest eigenvalue": end["top"][0],
            "smallest": end["smallest"],
            "error of the ends": end["error"],
            "abs(min/max)": end["negative_share"],
            "trace": trace,
            "its standard error": error,
        }

    def table(self, measured: Sequence[Point]) -> str:
        """Return the table of `OfEachRun`, and one with all of the largest eigenvalues and what rates they allow."""
        rows = []
        for run in self.landscape.runs:
            top = self.points_of(run, measured)[0]["top"]
            rows.append([run.label, ", ".join(map(number, top)), *_stable_rates(run, top[0])])
        header = ["run", "largest eigenvalues", "largest stable rate: SSGD", "DPSGD"]
        return super().table(measured) + "\n\n" + markdown(header, rows)


def _stable_rates(run: TrainedRun, curvature: float) -> list[str]:
    """Return the rates up to which SSGD, and DPSGD with the run's topology, are stable at this curvature."""
    recipe = run.recipe
    learners = run.learners
    if recipe.optimizer != "sgd" or not curvature > 0:
        return ["-", "-"]
    graph = topology.create(recipe.topology, learners, recipe.seed, [0] * learners)
    ssgd = largest_stable_rate(curvature, recipe.momentum)
    dpsgd = largest_stable_rate(curvature, recipe.momentum, graph)
    return [number(ssgd), f"{number(dpsgd)} ({recipe.topology})"]


class Density(OfEachRun):
    """The distribution of the Hessian's eigenvalues at each solution."""

    value_options = ("seed", "lanczos_steps")

    def points(self) -> list[Point]:
        return [self.place(run) | {"probe": i} for run in self.landscape.runs for i in range(self.options.probes)]

    def measure(self, point: Point) -> Point:
        w = self.at(point)
        numbers = generator("density probe", self.options.seed, point["probe"])
        start = self.objective.gaussian(numbers).to(self.objective.parameters.dtype)
        try:
            with self.objective.hessian(w) as apply:
                ritz = hessian.density_probe(apply, start, self.options.lanczos_steps)
        except FloatingPointError:
            return {"values": [], "weights": []}
        return {"values": ritz.values.tolist(), "weights": ritz.weights.tolist()}

    def draw(self, measured: Sequence[Point]) -> Figure:
        of_runs = {run.name: probes(self.points_of(run, measured)) for run in self.landscape.runs}
        return drawing.densities(of_runs, self.names)

    @staticmethod
    def numbers(points: Sequence[Point]) -> dict[str, float]:
        """Return the largest eigenvalue, and percentages of eigenvalues."""
        quadratures = probes(points)
        largest = max((float(values.max()) for values, _ in quadratures), default=float("nan"))
        near = NEAR_0 * largest
        borders = (-np.inf, -near), (-near, near), (near, np.inf)
        below, within, above = (100 * _mass(quadratures, *pair) if quadratures else float("nan") for pair in borders)
        return {
            "largest": largest,
            "% below -0.01 of largest": below,
            "% between": within,
            "% above 0.01 of largest": above,
        }


def probes(points: Sequence[Point]) -> list[tuple[np.ndarray, np.ndarray]]:
    """Return nodes and weights of each quadrature, for the points with a finite loss."""
    return [(np.array(p["values"]), np.array(p["weights"])) for p in points if p["values"]]


def _mass(probes: Sequence[tuple[np.ndarray, np.ndarray]], low: float, high: float) -> float:
    """Return the share of the eigenvalues between two numbers."""
    return float(np.mean([weights[(values > low) & (values <= high)].sum() for values, weights in probes]))


def extremes(picture: Picture, w: Tensor, top: int, tolerance: float = 1e-3) -> dict[str, Any]:
    """Return the extreme eigenvalues at w; NaN if the loss is not finite.

    Args:
        tolerance: As for `extreme_eigenvalues`.
    """
    objective = picture.objective
    options = picture.options
    start = objective.gaussian(generator("eigenvalues", options.seed)).to(objective.parameters.dtype)
    try:
        with objective.hessian(w) as apply:
            ends = hessian.extreme_eigenvalues(apply, start, top, tolerance, options.lanczos_steps)
    except FloatingPointError:
        ends = hessian.Extremes([math.nan] * top, math.nan, math.nan, products=0)
    return asdict(ends) | {"negative_share": ends.negative_share}
