"""The loss landscape around the solutions of SSGD and DPSGD (Appendices C and E.4), and its Hessian; eq. 5, the
effective rate and the smoothing of Theorem 1 during training.

The paper's MNIST network at Figure 2's recipe, with SSGD* beside SSGD and DPSGD; and a network for CIFAR-10 at a rate
at which both algorithms train. Which networks the paper shows is in appendices that could not be read.

Runs need their checkpoints until they are measured. Reports need only the points that were measured.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from operator import itemgetter

import numpy as np

from benchmarks.paper import cv, mnist, periods, plots, tables
from benchmarks.paper.cells import Cell, Net, by_rate, settings
from benchmarks.paper.experiment import Experiment, Outcomes, Scale, by_result, markdown
from benchmarks.paper.landscape import drawing
from benchmarks.paper.landscape.spectra import Density, Eigenvalues, probes
from benchmarks.paper.landscape.surfaces import Contour, Curvature
from benchmarks.paper.launch import Job, JobResults
from benchmarks.paper.measurement import of_landscape
from benchmarks.paper.points import Point
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.report import table
from horovod_dpsgd.report.runs import Run, by_settings, grouped

LEARNERS = {"cpu": 2, "paper": 16}  # that divide the points
OPTIONS = {  # of `landscape.py`, for each kind of picture
    "MNIST": {
        "contour": "--points 41",
        "curvature": "--points 11 --lanczos-steps 40",
        "eigenvalues": "--top 10 --probes 16",
    },
    # A Hessian-vector product takes forty times as long as on MNIST. All samples are one batch, so that its gradient is
    # computed once.
    "CIFAR-10": {
        "contour": "--points 21 --batch-size 500",
        "curvature": "--points 7 --lanczos-steps 40 --samples 500 --batch-size 500",
        "eigenvalues": "--top 10 --probes 16 --samples 1000 --batch-size 1000",
        "density": "--lanczos-steps 40 --probes 4 --samples 1000 --batch-size 1000",
        "smoothing": "--samples 500 --batch-size 500",
    },
}
# Steps with which periods of training end. On CIFAR-10: the end of the warm-up, and the first cut of the rate.
PERIODS = {mnist.MLP: mnist.PERIODS, cv.PLAIN: (27, 144), cv.EFFICIENTNET: (60, 960)}
EQUATION_5 = settings("diagnostics_hessian=true")
HESSIAN_KINDS = ("eigenvalues", "density", "curvature")
NUMBERS = {  # of each kind of picture: what computes its numbers, and those that tables show
    "contour": (Contour.numbers, ["loss at the solution", "median loss at the rim"]),
    "eigenvalues": (Eigenvalues.numbers, ["largest eigenvalue", "smallest", "abs(min/max)", "trace"]),
    "density": (Density.numbers, ["% above 0.01 of largest"]),
    "curvature": (Curvature.numbers, ["least abs(min/max)", "median abs(min/max)", "largest abs(min/max)"]),
}
POINT_KEYS = ("step", "x", "y", "of", "probe")  # keys that tell a run's points apart
RATE = {"alpha_e / peak alpha": periods.of_peak_rate("effective_lr")}
NOISE = {**periods.NOISE_RATIOS, "right side of eq. 5 / Delta(2)": periods.ratio("noise_2_hessian", "noise_2")}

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


class MeasuredRuns:
    """The runs that were measured for all of these kinds of pictures. Raises UserError if there is none."""

    def __init__(self, loaded: JobResults, *kinds: str) -> None:
        self._measured = loaded.measured
        self.runs = [run for run in loaded.runs if all(self.of(run, kind) for kind in kinds)]
        if not self.runs:
            raise UserError(f"no run has been measured yet: {', '.join(kinds)}")
        self.groups = [(group[0].label, group) for group in by_settings(self.runs)]
        self.labels = {run.folder.name: (run.label, run.result["algo"]) for run in self.runs}

    def first_of_each(self, kind: str) -> dict[str, list[Point]]:
        """Return the points of each algorithm's first seed."""
        return {label: self.of(group[0], kind) for label, group in self.groups}

    def of(self, run: Run, kind: str) -> list[Point]:
        """Return the points of a run. Measurements of the same point count once: the newest is first in its file."""
        points: dict[str, Point] = {}
        for measured in self._measured:
            for point in measured.points if measured.name == kind else []:
                if point["run"] == run.folder.name:
                    points.setdefault(repr([point.get(key) for key in POINT_KEYS]), point)
        return list(points.values())

    def samples(self, *kinds: str) -> str:
        """Return a sentence with the number of training samples of each kind of measurement."""
        numbers = {measured.name: measured.setup["samples"] for measured in self._measured if measured.name in kinds}
        if len(set(numbers.values())) == 1:
            return f"Measured on {next(iter(numbers.values())):,} training samples, not augmented."
        return "Training samples, not augmented: " + ", ".join(f"{kind} {n:,}" for kind, n in numbers.items()) + "."

    def table(self, *kinds: str) -> str:
        """Return a table with a line for each algorithm: median and range over seeds."""
        rows = []
        for label, group in self.groups:
            row = {"algorithm": label, "runs": len(group), "held-out error %": tables.errors(group)}
            for kind in kinds:
                numbers_of, headings = NUMBERS[kind]
                numbers = [numbers_of(self.of(run, kind)) for run in group]
                row |= {key: table.median_and_range([values[key] for values in numbers], 3, "g") for key in headings}
            rows.append(row)
        return markdown(rows)


def _contours(outcomes: Outcomes) -> Iterator[str]:
    measured = MeasuredRuns(outcomes.loaded, "contour")
    yield f"{CONTOURS} {measured.samples('contour')}"
    yield measured.table("contour")
    yield outcomes.shown(drawing.contours(measured.first_of_each("contour")), "contours of the loss")


def _hessian(outcomes: Outcomes) -> Iterator[str]:
    measured = MeasuredRuns(outcomes.loaded, *HESSIAN_KINDS)
    yield f"{SPECTRA} {measured.samples(*HESSIAN_KINDS)}"
    yield measured.table("eigenvalues", "density")
    top = {run.folder.name: measured.of(run, "eigenvalues")[0]["top"] for run in measured.runs}
    yield outcomes.shown(drawing.eigenvalues(top, measured.labels), "the largest eigenvalues", "-eigenvalues")
    pooled = {
        group[0].folder.name: probes([p for run in group for p in measured.of(run, "density")])
        for _, group in measured.groups
    }
    yield outcomes.shown(drawing.densities(pooled, measured.labels), "density of the eigenvalues", "-density")
    yield from (CURVATURE, measured.table("curvature"))
    figure = drawing.curvature(measured.first_of_each("curvature"))
    yield outcomes.shown(figure, "|lambda_min / lambda_max| around the solutions", "-map")


def _progression(outcomes: Outcomes) -> Iterator[str]:
    measured = MeasuredRuns(outcomes.loaded, "smoothing")
    runs = outcomes.loaded.runs  # also runs that were not measured: they have logs
    ends = PERIODS[outcomes.nets[0]]
    rows = []
    for group in by_settings(runs):
        quantities = RATE | (NOISE if group[0].result["algo"] == "dpsgd" else {})
        rows += [[group[0].label, *row] for row in periods.rows(group, ends, quantities)]
    yield from (DYNAMICS, table.markdown(["algorithm", "quantity", *periods.headings(ends)], rows))
    yield outcomes.shown(plots.progression(runs, runs[0].result["lr"]), "effective rate and noise along training")
    yield from (f"{THEOREM_1} {measured.samples('smoothing')}", _smoothing_table(measured))
    points = {run.folder.name: measured.of(run, "smoothing") for run in measured.runs}
    yield outcomes.shown(drawing.smoothing(points, measured.labels), "smoothness along training", "-smoothing")


def _smoothing_table(measured: MeasuredRuns) -> str:
    keys = ("sigma", "loss", "smoothness", "smoothed_smoothness", "bound")
    rows = []
    for label, group in measured.groups:
        by_step = grouped((point for run in group for point in measured.of(run, "smoothing")), itemgetter("step"))
        for step, points in sorted(by_step.items()):
            numbers = ([point.get(key, np.nan) for point in points] for key in keys)
            rows.append([label, str(step), *(table.median_and_range(values, 3, "g") for values in numbers)])
    header = ["algorithm", "step", "sigma", "L", "smoothness of L", "of L smoothed", "2G/sigma"]
    return table.markdown(header, rows)


def _jobs(data: str, kinds: Sequence[str], cells: Sequence[Cell], scale: Scale, seeds: Sequence[int]) -> list[Job]:
    """Return the runs of each seed, followed by their measurements."""
    jobs: list[Job] = []
    for seed in seeds:
        jobs += (runs := tuple(cell.job(seed) for cell in cells))
        for kind in kinds:
            options = OPTIONS[data].get(kind, "").split()
            jobs.append(of_landscape(data.lower(), kind, seed, runs, LEARNERS[scale], *options))
    return jobs


def _diagnosed(net: Net, batch: int, often: str) -> list[Cell]:
    """Return runs with checkpoints and diagnostics, which are costly where every learner's deviation goes through H."""
    cells = by_rate([net], batch, [8])  # both algorithms train, at CPU scale by Table 3
    by_ssgd, by_dpsgd = (cv.evaluated(cell).plus(*often.split(), "--keep", "0", "--diagnostics") for cell in cells)
    return [by_ssgd, by_dpsgd.plus(*EQUATION_5)]


FINAL_RUNS = [mnist.BY_SSGD, mnist.BY_NOISE[mnist.BEST_NOISE], mnist.BY_DPSGD]
WITH_HESSIAN = replace(mnist.BY_DPSGD, folder_name="dpsgd-hessian").plus(*EQUATION_5, "--diagnostics-every", "25")
TRAJECTORY_RUNS = [mnist.BY_SSGD, WITH_HESSIAN]
IMAGES_CPU = _diagnosed(cv.PLAIN, 1024, "--checkpoint-every 18 --diagnostics-every 18 --diagnostics-samples 1000")
IMAGES = _diagnosed(cv.EFFICIENTNET, 8192, "--checkpoint-every 240 --diagnostics-every 60 --diagnostics-samples 4096")
_study = partial(Experiment, results="landscape", key_columns=by_result)
EXPERIMENTS = [
    _study(
        "landscape",
        "figure-2",
        "20 min",
        "MNIST: contours of the loss around solutions",
        _contours,
        FINAL_RUNS,
        plan=partial(_jobs, "MNIST", ["contour"]),
    ),
    _study(
        "hessian",
        "figure-2",
        "30 min",
        "MNIST: eigenvalues, trace, density, map",
        _hessian,
        FINAL_RUNS,
        plan=partial(_jobs, "MNIST", HESSIAN_KINDS),
    ),
    _study(
        "progression",
        "figure-2",
        "30 min",
        "MNIST: eq. 5, effective rate, smoothing by step",
        _progression,
        TRAJECTORY_RUNS,
        plan=partial(_jobs, "MNIST", ["smoothing"]),
    ),
    _study(
        "landscape-cifar10",
        "landscape-cifar10",
        "1 h",
        "CIFAR-10: contours of the loss around solutions",
        _contours,
        IMAGES_CPU,
        IMAGES,
        plan=partial(_jobs, "CIFAR-10", ["contour"]),
    ),
    _study(
        "hessian-cifar10",
        "landscape-cifar10",
        "40 min",
        "CIFAR-10: eigenvalues, trace, density, map",
        _hessian,
        IMAGES_CPU,
        IMAGES,
        plan=partial(_jobs, "CIFAR-10", HESSIAN_KINDS),
    ),
    _study(
        "progression-cifar10",
        "landscape-cifar10",
        "30 min",
        "CIFAR-10: eq. 5, effective rate, smoothing by step",
        _progression,
        IMAGES_CPU,
        IMAGES,
        plan=partial(_jobs, "CIFAR-10", ["smoothing"]),
    ),
]
