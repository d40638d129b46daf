"""Figures of the model: step time and efficiency, predictions against measurements, and mixing."""

from collections.abc import Sequence
from itertools import cycle
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import NullLocator

from benchmarks.runtime import mixing_speed
from benchmarks.runtime.predict import Prediction
from benchmarks.runtime.step_times import METHODS, OTHER_METHODS
from benchmarks.runtime.validate import ComparedTime
from horovod_dpsgd.report.figures import plt
from horovod_dpsgd.report.runs import grouped

# Okabe and Ito's palette is safe for color-blind readers; markers and line styles differ too.
LINE_STYLES: list[dict[str, Any]] = [
    {"color": "#D55E00", "linestyle": "--", "marker": "s"},
    {"color": "#CC79A7", "linestyle": "--", "marker": "D"},
    {"color": "#009E73", "linestyle": "-", "marker": "o"},
    {"color": "#56B4E9", "linestyle": "-", "marker": "v"},
    {"color": "#0072B2", "linestyle": "-", "marker": "^"},
    {"color": "#E69F00", "linestyle": "-.", "marker": "x"},
    {"color": "#000000", "linestyle": ":", "marker": "1"},
    {"color": "#000000", "linestyle": ":", "marker": "+"},
    {"color": "#000000", "linestyle": ":", "marker": "*"},
]
KINDS = {  # a word in the name of a group (the first match counts): its name in the figure
    "lerp": "memory alone",
    "gossip": "gossip exchange",
    "exposed": "exposed communication of a step",
    "step": "step",
    "Iallreduce": "all-reduces",
    "Horovod": "all-reduces",
    "MPI": "other exchanges of two",
}
STYLES = {method.name: style for method, style in zip((*METHODS, *OTHER_METHODS), cycle(LINE_STYLES), strict=False)}


def scaling(predictions: Sequence[Prediction], title: str) -> Figure:
    """Draw step time on the left and scaling efficiency on the right, with a row of panels for each jitter."""
    by_jitter = grouped(predictions, lambda prediction: prediction.jitter)
    figure, axes = _panels(len(by_jitter), title)
    for row, (jitter, chosen) in zip(axes, by_jitter.items(), strict=True):
        for name, points in grouped(chosen, lambda prediction: prediction.algorithm).items():
            style = STYLES[name]
            n = [point.learners for point in points]
            label = name + (" (skips averages)" if any(point.averages < 1 for point in points) else "")
            row[0].plot(n, [point.step_seconds for point in points], label=label, markersize=4, **style)
            row[1].plot(n, [100 * point.efficiency for point in points], markersize=4, **style)
        delays = f", random delays of {100 * jitter:g}%" if jitter else ""
        row[0].set(ylabel="seconds per step", yscale="log", title=f"step{delays}")
        row[1].set(ylabel="% of linear scaling", ylim=(0, 105), title=f"scaling efficiency{delays}")
        for panel in row:
            _learners(panel, sorted({prediction.learners for prediction in predictions}))
    lines, names = axes[0][0].get_legend_handles_labels()
    figure.legend(lines, names, loc="outside lower center", ncols=3, fontsize="small")
    return figure


def agreement(compared: Sequence[ComparedTime]) -> Figure:
    """Draw predicted against measured times: fitted on the left, held out on the right."""
    figure, axes = _panels(1, "the model against every measurement of benchmarks/comm")
    captions = {"fitted": "fitted on these files", "held_out": "predicted from other files"}
    for panel, (field, caption) in zip(axes[0], captions.items(), strict=True):
        for index, (kind, cases) in enumerate(grouped(compared, _kind).items()):
            points = [(case.measured, value) for case in cases if (value := getattr(case, field)) is not None]
            if points:
                style = {"color": f"C{index}", "marker": "osv^Dxp*"[index % 8], "markersize": 4, "linestyle": ""}
                panel.plot(*zip(*points, strict=True), label=kind, **style)
        ends = [min(case.measured for case in compared), max(case.measured for case in compared)]
        panel.plot(ends, ends, color="gray", linewidth=0.8)
        panel.fill_between(ends, np.array(ends) / 2, np.array(ends) * 2, color="gray", alpha=0.15)
        panel.set(xscale="log", yscale="log", xlabel="measured, s", ylabel="predicted, s", title=caption)
        panel.grid(alpha=0.3)
    lines, names = axes[0][0].get_legend_handles_labels()
    figure.legend(lines, names, loc="outside lower center", ncols=4, fontsize="small")
    return figure


def _kind(case: ComparedTime) -> str:
    """Return the name of the color that a measurement has in the figure."""
    return next((kind for word, kind in KINDS.items() if word in case.group), case.group)


def mixing_at_scale(names: Sequence[str], learners: Sequence[int], per_node: int) -> Figure:
    """Draw spectral gap and spread over the number of learners."""
    figure, axes = _panels(1, "how fast learners agree")
    left, right = axes[0]
    for name, style in zip(names, cycle(LINE_STYLES), strict=False):
        x = [n for n in learners if mixing_speed.missing(name, n, per_node) is None]
        label = f"{name}, {per_node} per host" if name == "hierarchical" else name
        left.plot(x, [mixing_speed.spectral_gap(name, n, per_node) for n in x], label=label, markersize=4, **style)
        right.plot(x, [mixing_speed.spread(name, n, per_node) for n in x], markersize=4, **style)
    left.set(yscale="log", ylabel="spectral gap, 1 - sqrt(contraction)")
    right.set(yscale="log", ylabel="variance between learners / variance of update noise")
    for panel in (left, right):
        _learners(panel, learners)
    figure.legend(loc="outside lower center", ncols=6, fontsize="small")
    return figure


def _panels(rows: int, title: str) -> tuple[Figure, np.ndarray]:
    figure, axes = plt.subplots(rows, 2, figsize=(11, 4.6 * rows + 0.6), squeeze=False, layout="constrained")
    figure.suptitle(title)
    return figure, axes


def _learners(axes: Axes, ticks: Sequence[int]) -> None:
    axes.set(xscale="log", xlabel="learners")
    axes.set_xticks(ticks, [str(n) for n in ticks], rotation=45, fontsize="small")
    axes.xaxis.set_minor_locator(NullLocator())
    axes.grid(alpha=0.3)
