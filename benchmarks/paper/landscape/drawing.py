"""Figures of loss landscapes: contours, lines, spectra of Hessians, and the smoothing of Theorem 1.

Points are the dictionaries of `paper.points`. `names` has the label and the algorithm of each run.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import LogFormatterSciNotation, LogLocator
from matplotlib.transforms import ScaledTranslation

from benchmarks.paper.landscape import hessian
from horovod_dpsgd.report import figures
from horovod_dpsgd.report.figures import plain, plt

Point = Mapping[str, Any]
Names = Mapping[str, tuple[str, str]]
LEVELS = 24
MIN_DENSITY = 1e-7  # where the axis begins


def contours(panels: Mapping[str, Sequence[Point]], places: Mapping[str, tuple[float, float]] | None = None) -> Figure:
    """Draw the loss on a plane: a panel for each title, all on one logarithmic scale.

    Args:
        places: The points to mark and name.
    """
    figure, grid = _panels(len(panels))
    positive = np.concatenate([[p["loss"] for p in points if p["loss"] > 0] for points in panels.values()])
    if not len(positive):
        return figure
    levels = np.geomspace(positive.min(), max(positive.max(), 1.01 * positive.min()), LEVELS)
    for axes, (title, points) in zip(grid, panels.items(), strict=True):
        x, y, loss = surface(points, "loss")
        filled = axes.contourf(x, y, loss, levels, cmap="viridis", norm="log", extend="both")
        axes.contour(x, y, loss, levels[::2], colors="white", linewidths=0.4)
        axes.set(title=plain(title), xlabel="x", ylabel="y")
        axes.locator_params(nbins=5)
        if places is None:
            axes.plot(0, 0, "+", color="white", markersize=9)
        for label, (across, up) in (places or {}).items():
            axes.plot(across, up, "o", color="white", markeredgecolor="black", markersize=6)
            name = plain(label)
            axes.annotate(name, (across, up), (4, 6), textcoords="offset points", color="white", fontsize="x-small")
    bar = figure.colorbar(filled, ax=grid, label="loss", ticks=LogLocator(subs=(1, 2, 5)))
    bar.ax.yaxis.set_major_formatter(LogFormatterSciNotation(minor_thresholds=(4, 1)))
    return figure


def curvature(panels: Mapping[str, Sequence[Point]]) -> Figure:
    """Draw |lambda_min / lambda_max| on a plane, all panels on one scale from 0 to the largest ratio, at most 1."""
    figure, grid = _panels(len(panels))
    shares = [p["negative_share"] for points in panels.values() for p in points if np.isfinite(p["negative_share"])]
    top = min(1.0, max(shares, default=1.0))
    for axes, (title, points) in zip(grid, panels.items(), strict=True):
        x, y, share = surface(points, "negative_share")
        drawn = axes.pcolormesh(x, y, share, cmap="viridis", vmin=0, vmax=top, shading="nearest")
        axes.set(title=plain(title), xlabel="x", ylabel="y")
        axes.locator_params(nbins=5)
        axes.plot(0, 0, "+", color="white", markersize=9)
    figure.colorbar(drawn, ax=grid, label=r"$|\lambda_{min} / \lambda_{max}|$", extend="max" if top == 1 else "neither")
    return figure


def line(points: Sequence[Point], labels: Sequence[str]) -> Figure:
    """Draw the loss along a line, with the first solution at 0 and the second, if there is one, at 1."""
    figure, axes = plt.subplots(figsize=(6.5, 4.5), layout="constrained")
    axes.plot([p["x"] for p in points], [p["loss"] for p in points], color="black", marker=".", linewidth=1.2)
    for place, label in enumerate(labels):
        axes.axvline(place, color="gray", linewidth=0.8, linestyle=":")
        axes.annotate(
            plain(label),
            (place, 1),
            (3, -4),
            xycoords=("data", "axes fraction"),
            textcoords="offset points",
            rotation=90,
            va="top",
            fontsize="x-small",
        )
    axes.set(xlabel="x", ylabel="loss")
    if any(p["loss"] > 0 for p in points):  # not of a run that has blown up
        axes.set_yscale("log")
    return figure


def eigenvalues(top: Mapping[str, Sequence[float]], names: Names) -> Figure:
    """Draw the largest eigenvalues of each run by rank."""
    figure, axes = plt.subplots(figsize=(6.5, 4.5), layout="constrained")
    for run, values in top.items():
        label, algo = names[run]
        axes.plot(range(1, len(values) + 1), values, marker="o", label=plain(label), **_style(algo))
    axes.set(xlabel="rank", ylabel="eigenvalue of the Hessian", yscale="log")
    axes.set_xticks(range(1, max(map(len, top.values()), default=0) + 1))
    legend_below(axes)
    return figure


def densities(probes: Mapping[str, Sequence[tuple[np.ndarray, np.ndarray]]], names: Names) -> Figure:
    """Draw the density of the Hessians' eigenvalues, each smoothed by 1 % of the largest of all runs."""
    figure, axes = plt.subplots(figsize=(7.5, 4.5), layout="constrained")
    nodes = [values for pairs in probes.values() for values, _ in pairs]
    if not nodes:
        return figure
    low = min(v.min() for v in nodes)
    high = max(v.max() for v in nodes)
    at = np.linspace(low - 0.05 * (high - low), high + 0.05 * (high - low), 1500)
    peak = MIN_DENSITY
    for run, pairs in probes.items():
        if pairs:
            label, algo = names[run]
            density = hessian.density(pairs, at, 0.01 * max(abs(low), abs(high)))
            peak = max(peak, density.max())
            axes.plot(at, density, label=plain(label), **_style(algo))
    axes.set(xlabel="eigenvalue of the Hessian", ylabel="density", yscale="log", ylim=(MIN_DENSITY, 5 * peak))
    legend_below(axes)
    return figure


def smoothing(runs: Mapping[str, Sequence[Point]], names: Names) -> Figure:
    """Draw Theorem 1 during training: (a) the smoothness of the loss and of the smoothed loss, with the bound; (b) the
    spread of the learners, which causes the smoothing."""
    figure, (left, right) = plt.subplots(1, 2, figsize=(11, 4.5), layout="constrained")
    kinds = {
        "smoothness": ("loss", {"linestyle": "--", "marker": "o", "fillstyle": "none"}),
        "smoothed_smoothness": ("smoothed loss", {"linestyle": "-", "marker": "o"}),
        "bound": (r"$2G/\sigma$", {"linestyle": ":", "marker": "^"}),
    }
    for run, points in runs.items():
        label, algo = names[run]
        color = _style(algo).get("color")
        for kind, (caption, style) in kinds.items():
            _along(left, points, kind, color=color, label=f"{caption}, {plain(label)}", **style)
        _along(right, points, "sigma", color=color, marker="o", label=plain(label))
    for lr in sorted({p["lr"] for points in runs.values() for p in points}):
        left.axhline(1 / lr, color="gray", linewidth=0.8, linestyle="-.", label=rf"$1/\alpha$ = {1 / lr:g}")
    left.set(xlabel="step", ylabel="smoothness $l_s$", yscale="log", title="(a) smoothness")
    right.set(xlabel="step", ylabel=r"$\sigma$ of one weight", title="(b) spread of the learners")
    if any(p["sigma"] > 0 for points in runs.values() for p in points):
        right.set_yscale("log")
    legend_below(left)
    legend_below(right)
    return figure


def legend_below(axes: Axes) -> None:
    """Put a legend for these axes alone under the name of the x axis."""
    lines = figures.named_lines([axes])
    if lines:
        below = axes.transAxes + ScaledTranslation(0, -0.5, axes.figure.dpi_scale_trans)  # inches
        columns = figures.legend_columns(lines, axes.bbox.width / axes.figure.dpi)
        axes.legend(
            lines.values(),
            lines.keys(),
            loc="upper center",
            bbox_to_anchor=(0.5, 0),
            bbox_transform=below,
            ncols=columns,
            frameon=False,
            fontsize="small",
        )


def surface(points: Sequence[Point], name: str) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return the axes x [m] and y [k] of a grid, and a quantity on it [k, m], masked where missing or not finite."""
    (x, columns), (y, rows) = (np.unique([p[axis] for p in points], return_inverse=True) for axis in ("x", "y"))
    values = np.full((len(y), len(x)), np.nan)
    values[rows, columns] = [p[name] for p in points]
    return x, y, np.ma.masked_invalid(values)


def _along(axes: Axes, points: Sequence[Point], kind: str, **style: Any) -> None:
    pairs = [(p["step"], p[kind]) for p in points if p.get(kind)]
    if pairs:
        axes.plot(*zip(*pairs, strict=True), **style)


def _panels(number: int) -> tuple[Figure, Sequence[Axes]]:
    figure, grid = plt.subplots(1, number, figsize=(1 + 4.6 * number, 4.4), layout="constrained", squeeze=False)
    return figure, grid[0]


def _style(algo: str) -> dict[str, Any]:
    return figures.STYLES.get(algo, {})
