"""Draw curves over training steps: a thick line for the median over seeds, and thin lines for the runs."""

import math
import textwrap
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.colors import to_hex, to_rgb
from matplotlib.figure import Figure
from matplotlib.font_manager import FontProperties

from horovod_dpsgd.report.compared import Comparison, Setting
from horovod_dpsgd.report.runs import Run, grouped

mpl.use("Agg")  # files only: no display is needed
from matplotlib import pyplot as plt

# The paper draws DPSGD green, SSGD red and SSGD* blue. These are the nearest colors of Okabe and Ito's palette, which
# color-blind readers can tell apart. Line styles differ too.
STYLES: dict[str, dict[str, Any]] = {
    "dpsgd": {"color": "#009E73", "linestyle": "-"},
    "ssgd": {"color": "#D55E00", "linestyle": "--"},
    "ssgd-star": {"color": "#0072B2", "linestyle": "-."},
    "adpsgd": {"color": "#000000", "linestyle": ":"},
    "ssgd-lamb": {"color": "#CC79A7", "linestyle": "--"},
    "dpsgd-lamb": {"color": "#E69F00", "linestyle": "-"},
    "dpsgd-mixed-moments": {"color": "#56B4E9", "linestyle": "-"},
}
LINES = ("-", "--", "-.", ":")
ALPHA = r"rate $\alpha$"
MINUTES = "wall time, minutes (estimated)"
COLUMNS = 4
MANY = 12  # curves in a panel, or panels that share an axis
SMALL = (3.6, 3.2)
LINE = 0.17  # inches, the height of a line of text

Inches = tuple[float, float]  # width and height
Styles = Mapping[str, dict[str, Any]]


def styles(methods: Mapping[str, Run]) -> Styles:
    """Return a style for each name of an algorithm.

    Args:
        methods: One run of each.
    """
    return shades({name: _style_of(run) for name, run in methods.items()})


def shades(names: Mapping[str, str]) -> Styles:
    """Return a style for each name.

    Names with the same key, as SSGD* with several noises, get shades of that style, from dark to light.

    Args:
        names: The key in `STYLES` for each.
    """
    return {
        name: _shade(STYLES.get(style, {"color": "black", "linestyle": "-"}), at, len(variants))
        for style, variants in grouped(names, names.get).items()
        for at, name in enumerate(variants)
    }


def _style_of(run: Run) -> str:
    algo = str(run.result["algo"])
    return f"{algo}-lamb" if run.config.get("optimizer") == "lamb" and f"{algo}-lamb" in STYLES else algo


def _shade(style: dict[str, Any], at: int, number: int) -> dict[str, Any]:
    """Return shade `at` of `number` shades of a style, from dark to light, each with another kind of line."""
    if number == 1:
        return style
    lightness = 1.1 * at / (number - 1) - 0.55  # -1 is black, 0 the style's own color, 1 white
    towards = 1.0 if lightness > 0 else 0.0
    share = abs(lightness)
    red, green, blue = (part * (1 - share) + towards * share for part in to_rgb(style["color"]))
    return {
        "color": to_hex((red, green, blue)),
        "linestyle": LINES[(LINES.index(style["linestyle"]) + at) % len(LINES)],
    }


@dataclass(frozen=True)
class Panel:
    """The curves of a metric for some settings.

    Attributes:
        axis: The name of the y axis.
    """

    settings: Sequence[Setting]
    metric: str
    axis: str
    title: str = ""
    by_time: bool = False


def curves(panels_: Sequence[Panel]) -> Figure:
    """Draw panels side by side, with one legend above them."""
    figure, grid = panels(len(panels_), SMALL)
    settings = [setting for panel in panels_ for setting in panel.settings]
    looks = looks_of(settings)
    for axes, panel in zip(grid, panels_, strict=True):
        draw(axes, panel.settings, panel.metric, looks, panel.title, panel.by_time)
        axes.set(xlabel=MINUTES if panel.by_time else "step", ylabel=panel.axis)
    legend_above(figure, grid, medians_note(settings))
    return figure


def draw(
    axes: Axes, settings: Iterable[Setting], metric: str, looks: Styles, title: str = "", by_time: bool = False
) -> None:
    """Draw a metric: for each setting a thick line for the median, and thin lines for its runs.

    The first step is left out: all learners have the same weights there, so that some metrics are 0, and a logarithmic
    axis would show little else.

    If runs diverged, the median is that of the others, and the title says so.

    Args:
        looks: Styles by the settings' names.
    """
    diverged = []
    for setting in settings:
        if any(len(_curve(run, metric)[0]) for run in setting.runs):
            _draw_setting(axes, setting.runs, metric, plain(setting.name), looks[setting.name], by_time)
            number = sum(
                run.result.get("ended") == "diverged" or not math.isfinite(run.heldout_loss) for run in setting.runs
            )
            diverged += [f"{number} of {len(setting.runs)} ({setting.name})"] if number else []
    lines = [title, f"diverged: {', '.join(diverged)}" if diverged else ""]
    axes.set_title("\n".join(wrapped(line) for line in lines if line), fontsize="medium")


def looks_of(settings: Iterable[Setting]) -> Styles:
    return styles({setting.name: setting.runs[0] for setting in settings})


def medians_note(settings: Iterable[Setting]) -> str:
    """Return what the thick and thin lines are, for a legend; empty if there is one run of each setting."""
    numbers = sorted({len(setting.runs) for setting in settings})
    if numbers[-1:] in ([], [1]):
        return ""
    return f"median of {' to '.join(map(str, dict.fromkeys((numbers[0], numbers[-1]))))} runs, each run as a thin line"


def _draw_setting(
    axes: Axes, group: Sequence[Run], metric: str, label: str, style: Mapping[str, Any], by_time: bool
) -> None:
    def points(runs: Sequence[Run], steps: np.ndarray, values: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        if by_time and len(steps):
            return np.nanmedian([run.minutes_at(steps) for run in runs], axis=0), values
        return steps, values

    if len(group) > 1:
        for run in group:
            axes.plot(*points([run], *_curve(run, metric)), linewidth=0.5, alpha=0.35, **style)
    x, median = points(group, *median_curve(group, metric))
    axes.plot(x, median, linewidth=1.8, label=label, marker="o" if len(x) == 1 else None, **style)


def median_curve(group: Sequence[Run], metric: str) -> tuple[np.ndarray, np.ndarray]:
    """Return the steps where at least half of the runs have a finite value, and the median there; others diverged."""
    curves = [_curve(run, metric) for run in group]
    steps = np.unique(np.concatenate([steps for steps, _ in curves]))
    values = np.full((len(curves), len(steps)), np.nan)
    for row, (own_steps, own_values) in zip(values, curves, strict=True):
        row[np.searchsorted(steps, own_steps)] = own_values
    enough = 2 * np.isfinite(values).sum(axis=0) >= len(curves)
    return steps[enough], np.nanmedian(values[:, enough], axis=0)


def _curve(run: Run, metric: str) -> tuple[np.ndarray, np.ndarray]:
    """Return a metric's steps and values, without the first step."""
    steps, values = run.curve(metric)
    return steps[steps > 1], values[steps > 1]


def learning_curves(runs: Sequence[Run]) -> Figure:
    """Draw, for each task, the training loss over steps and time, and the held-out error if it has a curve.

    No panel and no legend has room for more than `MANY` settings. With more there is a panel for each condition, with
    the held-out error if it was measured there, and else with the training loss.
    """
    compared = Comparison(runs)
    panels_ = []
    if len(compared.settings) > MANY:
        for condition, settings in compared.conditions.items():
            panels_.append(_learning([replace(setting, condition="") for setting in settings], condition)[-1])
    else:
        for task, task_runs in compared.tasks.items():
            panels_ += _learning(Comparison(task_runs).settings, task if len(compared.tasks) > 1 else "")
    figure = curves(panels_)
    for axes in figure.axes:
        _scale_by_decades(axes)
    return figure


def _learning(settings: Sequence[Setting], title: str) -> list[Panel]:
    """Return panels with the training loss, and one with the held-out error if it was measured during training."""
    panels_ = [Panel(settings, "train_loss", "training loss", title)]
    timed = [setting for setting in settings if setting.is_timed]
    if timed:
        panels_.insert(0, replace(panels_[0], settings=timed, by_time=True))
    if any(len(run.curve("heldout_error_percent")[0]) > 1 for setting in settings for run in setting.runs):
        panels_.append(Panel(settings, "heldout_error_percent", "held-out error %", title))
    return panels_


def by_condition(
    compared: Comparison, metric: str, name: str, over: str | None = None, by_time: bool = False
) -> tuple[Figure, list[str]]:
    """Draw a metric with a panel for each condition, and a line for each algorithm.

    Returns the figure and the names of these.

    Algorithms whose values are all 0 are left out, so that the axis can be logarithmic.

    Args:
        name: The name of the y axis.
        over: A metric that is the same for all, as the rate; it is drawn gray.
    """
    looks = styles(compared.methods)
    logged = [setting for setting in compared.settings if len(median_curve(setting.runs, metric)[0])]
    logged = [setting for setting in logged if setting.is_timed or not by_time]
    drawn = [setting for setting in logged if median_curve(setting.runs, metric)[1].any()]
    conditions = grouped(drawn, lambda setting: setting.condition)
    share = "task" in compared.common and len(conditions) <= MANY  # else one diverged run flattens all other curves
    titles = [wrapped(condition, 36) for condition in conditions]
    height = 2.3 + LINE * max((title.count("\n") for title in titles), default=0)
    figure, grid = panels(len(conditions), one=(5.0, 3.4), each=(3.1, height), around=(0.6, 0.7), share=share)
    for axes, settings, title in zip(grid, conditions.values(), titles, strict=True):
        for setting in settings:
            _draw_setting(axes, setting.runs, metric, plain(setting.method), looks[setting.method], by_time)
        if over:
            axes.plot(*_curve(settings[0].runs[0], over), color="gray", linewidth=0.8, linestyle=":", label=ALPHA)
        axes.set_title(title, fontsize="medium")
    for together in [grid] if share else [[axes] for axes in grid]:
        _scale_by_decades(*together)
    figure.supxlabel(MINUTES if by_time else "step", fontsize="medium")
    figure.supylabel(name, fontsize="medium")
    legend_above(figure, grid)
    return figure, list(dict.fromkeys(setting.method for setting in logged if setting not in drawn))


def _scale_by_decades(*grid: Axes) -> None:
    """Make the y axes logarithmic if their curves, taken together, span more than a decade."""
    values = np.concatenate([[], *(line.get_ydata() for axes in grid for line in axes.get_lines())])
    finite = values[np.isfinite(values)]
    if len(finite) and finite.min() > 0 and finite.max() > 10 * finite.min():
        for axes in grid:
            axes.set_yscale("log")


def legend_above(figure: Figure, grid: Iterable[Axes], title: str = "") -> None:
    """Put one legend for all axes above them: inside it would cover curves. A name must have the same style in all."""
    lines = named_lines(grid)
    if lines:
        columns = legend_columns(lines, figure.get_figwidth())
        legend = figure.legend(lines.values(), lines.keys(), loc="outside upper center", ncols=columns, frameon=False)
        legend.set_title(title, FontProperties(size="small"))


def named_lines(grid: Iterable[Axes]) -> dict[str, Any]:
    """Return the first curve of each name."""
    lines: dict[str, Any] = {}
    for axes in grid:
        for line, label in zip(*axes.get_legend_handles_labels(), strict=True):
            lines.setdefault(label, line)
    return lines


def legend_columns(names: Collection[str], width: float) -> int:
    """Return how many columns a legend with these names can have.

    Args:
        width: The available width, in inches.
    """
    return max(1, min(len(names), int(width / (0.6 + 0.085 * max(map(len, names))))))


def wrapped(title: str, width: int = 40) -> str:
    """Return a panel's title, wrapped to `width` characters: `SMALL` panels have room for 40."""
    return "\n".join(textwrap.wrap(plain(title), width))


def plain(text: str) -> str:
    """Return text that matplotlib draws as it is: $ does not begin a formula, and _ does not hide a legend entry."""
    if text.startswith("_"):  # legends leave it out, unless a zero-width space comes first
        text = "\u200b" + text
    return text.replace("$", r"\$")


def error_by_learner(compared: Comparison) -> Figure:
    """Draw the held-out error by setting: dots for each learner's own weights, a bar for the model at w_a."""
    looks = styles(compared.methods)
    names = [wrapped(setting.name, 80) for setting in compared.settings]
    lines = [line for name in names for line in name.split("\n")]
    size = max(8.0, 4.0 + 0.08 * max(map(len, lines))), 0.9 + 0.13 * len(names) + LINE * len(lines)
    figure, axes = plt.subplots(figsize=size, layout="constrained")
    for place, setting in enumerate(compared.settings):
        color = looks[setting.method]["color"]
        for run in setting.runs:
            dots = run.error_percent_by_learner
            axes.plot(dots, np.full(len(dots), place), "o", color=color, alpha=0.7, markersize=5, markeredgewidth=0)
            axes.plot(run.error_percent, place, "|", color="black", markersize=14)
    axes.set_yticks(range(len(names)), names)
    axes.set_ylim(len(compared.settings) - 0.5, -0.5)
    axes.grid(axis="y", linewidth=0.4)
    axes.set_xlabel("held-out error %")
    return figure


def panels(
    number: int, each: Inches = (5.5, 4.5), one: Inches = (6.5, 4.5), around: Inches = (0.0, 0.0), share: bool = False
) -> tuple[Figure, list[Axes]]:
    """Return a figure with `number` axes, in rows of at most `COLUMNS`.

    Args:
        each: The size of a panel if there are several.
        one: The size of a figure with a single panel.
        around: Extra space for labels.
        share: Use the same y axis in all panels.
    """
    columns = min(number, COLUMNS)
    rows = math.ceil(number / columns)
    size = one if number == 1 else (around[0] + each[0] * columns, around[1] + each[1] * rows)
    figure, grid = plt.subplots(rows, columns, figsize=size, layout="constrained", squeeze=False, sharey=share)
    for unused in grid.flat[number:]:
        unused.set_visible(False)
    return figure, list(grid.flat[:number])


def save(figure: Figure, path: Path) -> list[Path]:
    """Write the figure as PNG and as SVG, and return both paths. A suffix is replaced only if it is that of a picture:
    in lr-0.1 it is a part of the name."""
    path.parent.mkdir(parents=True, exist_ok=True)
    name = path.stem if path.suffix[1:].lower() in figure.canvas.get_supported_filetypes() else path.name
    files = [path.with_name(f"{name}{suffix}") for suffix in (".png", ".svg")]
    for file in files:
        figure.savefig(file, dpi=150)
    plt.close(figure)
    return files
