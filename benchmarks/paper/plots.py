"""The paper's figures of the effective learning rate and the noise over steps."""

from collections.abc import Iterable, Sequence

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.paper.landscape.drawing import legend_below
from horovod_dpsgd.report import figures
from horovod_dpsgd.report.compared import Comparison, Setting
from horovod_dpsgd.report.figures import draw, legend_above, looks_of, median_curve, plt
from horovod_dpsgd.report.runs import Run

NOISE: figures.Styles = {  # by metric of `diagnostics.dynamics`
    "noise": {"color": "#009E73", "ls": "-", "label": r"$\Delta_{DP}$"},
    "noise_ssgd": {"color": "#D55E00", "ls": "--", "label": r"$\Delta_S$"},
    "noise_2": {"color": "#0072B2", "ls": "-.", "label": r"$\Delta^{(2)}$"},
    "noise_2_first_order": {"color": "#E69F00", "ls": ":", "label": r"$\Delta^{(2)}$, first order in $w_j - w_a$"},
    "noise_2_hessian": {"color": "#CC79A7", "ls": "--", "label": r"$\alpha^2 \sum H H C$, eq. 5"},
}


def figure_2(runs: Sequence[Run], lr: float) -> Figure:
    """Figure 2 of the paper: (a) training loss; (b) effective learning rate and weight variance."""
    panels = "LR\nLV"  # the loss beside the rate over the variance
    figure, axes = plt.subplot_mosaic(panels, figsize=(9, 4.5), layout="constrained")
    left = axes["L"]
    upper = axes["R"]
    lower = axes["V"]
    settings = Comparison(runs).settings
    looks = looks_of(settings)
    draw(left, settings, "train_loss", looks, "(a) training loss")
    left.set(xlabel="step", ylabel="training loss", yscale="log")
    draw(upper, _by_algorithm(settings, "dpsgd", "ssgd"), "effective_lr", looks)
    upper.axhline(lr, color="gray", linewidth=0.8, linestyle=":", label=figures.ALPHA)
    upper.set(ylabel=r"$\alpha_e$", ylim=(0, 2 * lr))
    upper.set_title("(b) effective learning rate and weight variance", fontsize="medium")
    draw(lower, _by_algorithm(settings, "dpsgd"), "weight_variance", looks)
    lower.set(xlabel="step", ylabel=r"$\sigma_w^2 = \mathrm{Tr}\,C$", yscale="log", title="")
    legend_above(figure, axes.values(), figures.medians_note(settings))
    return figure


def _by_algorithm(settings: Iterable[Setting], *algorithms: str) -> list[Setting]:
    return [setting for setting in settings if setting.runs[0].result["algo"] in algorithms]


def noise_strength(runs: Sequence[Run]) -> Figure:
    """Draw the noise strengths of the paper's Appendix B during DPSGD's runs."""
    figure, axes = plt.subplots(figsize=(6.5, 4.5), layout="constrained")
    _draw_noise(axes, runs)
    return figure


def progression(runs: Sequence[Run], lr: float) -> Figure:
    """Draw (a) the effective learning rate and (b) DPSGD's noise, with both sides of eq. 5, during training."""
    figure, (left, right) = plt.subplots(1, 2, figsize=(9, 4.5), layout="constrained")
    settings = Comparison(runs).settings
    draw(left, _by_algorithm(settings, "dpsgd", "ssgd"), "effective_lr", looks_of(settings))
    left.axhline(lr, color="gray", linewidth=0.8, linestyle=":", label=r"peak $\alpha$")
    left.set(xlabel="step", ylabel=r"$\alpha_e$", title="(a) effective learning rate, medians")
    left.set_ylim(max(-lr, min(0.0, left.get_ylim()[0])), 2 * lr)  # it may be negative for a while
    legend_below(left)
    _draw_noise(right, runs)
    right.set_title(f"(b) {right.get_title()}")
    return figure


def _draw_noise(axes: Axes, runs: Sequence[Run]) -> None:
    """Draw the noise strengths that were measured, as medians over DPSGD's runs."""
    dpsgd = [run for run in runs if run.result["algo"] == "dpsgd"]
    for metric, style in NOISE.items():
        if dpsgd and len((curve := median_curve(dpsgd, metric))[0]):
            axes.plot(*curve, **style)
    title = "noise in DPSGD" + (f", median of {len(dpsgd)}" if len(dpsgd) > 1 else "")
    axes.set(xlabel="step", ylabel="noise strength", title=title)
    axes.set_yscale("log", nonpositive="mask")  # as estimates from a sample may be
    legend_below(axes)
