"""Write a comparison of runs as one HTML file: tables, curves, settings and the machines that ran them.

`templates/` has the text; this module and `figures` make what is filled in.
"""

import io
import math
import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import Any

import numpy as np
from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup
from matplotlib.figure import Figure

from horovod_dpsgd import __version__
from horovod_dpsgd.report import figures, table
from horovod_dpsgd.report.compared import Comparison, Setting, short, written
from horovod_dpsgd.report.runs import Run, resource_measures, staleness_percent, task_measures
from horovod_dpsgd.terminal.progress import bar

MIN_SEEDS = 3  # of each algorithm, before one is called the best
STALENESS_SHOWN = 4  # columns: 0, 1, 2, 3, and 4 or more


@dataclass(frozen=True)
class Curve:
    """A metric of `metrics.jsonl` that is drawn over steps.

    Attributes:
        axis: Name of the y axis.
        what: Explanation, as HTML.
    """

    metric: str
    axis: str
    title: str
    what: str
    over: str | None = None  # another metric, drawn in the same panels
    by_time: bool = False


LEARNING = (
    Curve("heldout_loss", "held-out loss", "Held-out loss", "Of the model at w_a, the mean of all learners' weights."),
    Curve("heldout_error_percent", "held-out error %", "Held-out error", "Of the model at w_a."),
    Curve("train_loss", "training loss", "Training loss", "Mean over learners and steps."),
)
ESTIMATED = "Each run's wall time, with its evaluations and checkpoints, is spread in proportion to its step times."
OVER_TIME = [
    replace(curve, title=f"{curve.title} over time", what=ESTIMATED, by_time=True)
    for curve in LEARNING
    if curve.metric.endswith("_loss")
]
DYNAMICS = (
    Curve(
        "effective_lr",
        r"$\alpha_e$",
        "Effective learning rate",
        "alpha_e: how far the step alpha g_a goes along g, in units of it. (Here and below it is a step of plain SGD: "
        "without momentum, clipping or moments.)",
        over="lr",
    ),
    Curve("noise", r"$\Delta_{DP}$", "Noise", "Delta_DP = |alpha g_a - alpha_e g|² (eq. 4)."),
    Curve("noise_ssgd", r"$\Delta_S$", "Noise of SSGD", "Delta_S: the same, had all gradients been taken at w_a."),
    Curve(
        "noise_2",
        r"$\Delta^{(2)}$",
        "Noise from differing weights",
        "Delta<sup>(2)</sup>: what gradients at the learners' own weights, not at w_a, add to the step; squared.",
    ),
    Curve("weight_variance", r"$\sigma_w^2$", "Weight variance", "sigma_w² = n<sup>-2</sup> Σ_j |w_j - w_a|²."),
    Curve(
        "consensus_distance",
        "consensus distance",
        "Consensus distance",
        "How far apart the learners are: the root of the mean over learners of |w_j - w_a|².",
    ),
    Curve(
        "gradient_diversity",
        "gradient diversity",
        "Gradient diversity",
        "1/n where all learners' gradients are equal, 1 where they are orthogonal.",
    ),
)


@dataclass(frozen=True)
class Column:
    """A column of the table of results.

    Attributes:
        of: Returns this column's number for a run.
        can_diverge: Whether a number that is not finite means a diverged run, which counts as worst. Otherwise the
            number was not measured, and is left out.
        key: If set, only runs with this held-out measure count.
    """

    heading: str
    of: Callable[[Run], float]
    written: Callable[[float], str]
    can_diverge: bool = False
    key: str = ""

    def cell(self, runs: Sequence[Run]) -> dict[str, str]:
        numbers = [self.of(run) for run in runs if not self.key or self.key in run.result["heldout"]]
        return _cell([number for number in numbers if self.can_diverge or math.isfinite(number)], self.written)


def _number(value: float, digits: int = 3) -> str:
    """Format a number with this many significant digits."""
    if not math.isfinite(value):
        return "–"
    if 10**digits <= abs(value) < 1e7:
        return f"{value:,.0f}"
    return f"{value:#.{digits}g}".removesuffix(".") if value else "0"


def _bytes(number: float) -> str:
    """Return a number of bytes as text, as "552 kB" (1 kB is 1,000 bytes)."""
    for unit, size in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if number >= size:
            return f"{number / size:.3g} {unit}"
    return f"{number:.0f} B"


COLUMNS = (
    Column("held-out error %", lambda run: run.error_percent, lambda value: f"{value:.2f}", can_diverge=True),
    Column("held-out loss", lambda run: run.heldout_loss, partial(_number, digits=4), can_diverge=True),
    Column("step, ms", lambda run: 1e3 * run.step_seconds, _number),
    Column(
        "exposed communi\u00adcation, ms",
        lambda run: 1e3 * run.number("exposed_communication_seconds_median"),
        partial(_number, digits=2),
    ),
    Column("sent per step and rank, calculated", lambda run: run.number("bytes_sent_per_step"), _bytes),
    Column("samples per second", lambda run: run.number("samples_per_second"), _number),
)
DISTANCE = Column("consensus distance", lambda run: run.number("consensus_distance"), _number)


def render(runs: Sequence[Run]) -> str:
    """Return the page as HTML."""
    compared = Comparison(runs)
    environment = Environment(
        loader=PackageLoader("horovod_dpsgd.report"),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters |= {"written": written, "number": _number}
    measures = [
        Column(heading, partial(Run.heldout, key=key), partial(_number, digits=4), can_diverge=True, key=key)
        for heading, key in task_measures(runs).items()
    ]
    logged = [curve for curve in (*LEARNING, *OVER_TIME, *DYNAMICS) if _is_logged(compared, curve)]
    with bar("drawing", len(logged), "figure") as progress:  # of hundreds of runs each takes many seconds
        drawn = {}
        for curve in logged:
            drawn[curve] = _drawn(compared, curve)
            progress.update()
    return environment.get_template("page.html").render(
        compared=compared,
        title=_title(compared),
        version=__version__,
        made=datetime.now(UTC).strftime("%Y-%m-%d %H:%M UTC"),
        outcome=_outcome(compared),
        head=_head(compared),
        columns=COLUMNS,
        measures=measures,
        resources=[Column(heading, of, "{:.1f}".format) for heading, of in resource_measures(runs).items()],
        learning=[drawn[curve] for curve in (*LEARNING, *OVER_TIME) if curve in drawn],
        missing=[curve.title.lower() for curve in LEARNING if curve not in drawn],
        dynamics=[drawn[curve] for curve in DYNAMICS if curve in drawn],
        learners=_learners(compared),
        staleness=_staleness(compared),
        environment=_environment(compared),
    )


def _title(compared: Comparison) -> str:
    algorithms = dict.fromkeys(setting.runs[0].algorithm.partition(" ")[0] for setting in compared.settings)
    return f"{_listed(algorithms)} on {_listed(_different(compared.runs, 'task'))}"


def _outcome(compared: Comparison) -> str:
    """Return a sentence on which algorithm has the lowest held-out error; empty if no two share a condition."""
    verdicts = Counter(_verdict(settings) for settings in compared.conditions.values() if len(settings) > 1)
    if verdicts.total() == 1:
        return f"{next(iter(verdicts))}."
    return " ".join(f"{text} ({number} of {verdicts.total()} conditions)." for text, number in verdicts.most_common())


def _verdict(settings: Sequence[Setting]) -> str:
    """Name a winner only if its worst run is better than the best run of every other algorithm."""
    if any(len({run.config["seed"] for run in setting.runs}) < MIN_SEEDS for setting in settings):
        return f"There are too few seeds to name a best algorithm: each needs {MIN_SEEDS}"
    errors = [np.nan_to_num([run.error_percent for run in setting.runs], nan=math.inf) for setting in settings]
    best, *others = np.argsort([each.max() for each in errors])
    if all(errors[best].max() < errors[other].min() for other in others):
        return f"The held-out error is lowest under {settings[best].method}, with every seed"
    return "No algorithm is clearly best: the ranges of the held-out error over seeds overlap"


def _head(compared: Comparison) -> dict[str, str]:
    """Return what was compared, as headings and texts."""
    runs = compared.runs
    diverged = sum(run.result["diverged"] for run in runs)
    by = [f"{short(key)} ({_listed(map(written, compared.values(runs, key)))})" for key in compared.condition_keys]
    lines = {
        "algorithms": "; ".join(compared.methods),
        "runs": f"{len(runs)}, of which {diverged} diverged",
        "seeds": _listed(map(written, compared.values(runs, "seed"))),
        "task": _listed(_different(runs, "task")),
        "model": _listed(_different(runs, "model")),
        "data": "; ".join(map(str, _different(runs, "data"))),
        "learners": _listed(_different(runs, "learners")),
        "incomplete runs": ". ".join(run.note for run in runs if run.shortfall),
        "conditions": f"{len(compared.conditions)}, by {_listed(by)}" if by else "",
    }
    return {heading: text for heading, text in lines.items() if text}


def _different(runs: Iterable[Run], key: str) -> list[Any]:
    """Return the different values of a key of the results, in the order of the runs."""
    return list(dict.fromkeys(run.result.get(key) for run in runs))


def _listed(things: Iterable[Any]) -> str:
    """Return a list as text: "SSGD, SSGD* and DPSGD"."""
    texts = [str(thing) for thing in things]
    return " and ".join(filter(None, (", ".join(texts[:-1]), *texts[-1:])))


def _cell(values: Sequence[float], write: Callable[[float], str]) -> dict[str, str]:
    """Return the median, and the range of the finite values if they differ. Others count as worst."""
    summary = table.median_low_high(values)
    if summary is None:
        return {"median": "–", "range": ""}
    median, low, high = (write(value) if math.isfinite(value) else "diverged" for value in summary)
    return {"median": median, "range": f"{low} – {high}" if low != high else ""}


# ---- curves ----


def _is_logged(compared: Comparison, curve: Curve) -> bool:
    """Return whether there is a line to draw: more than one point, and not all 0."""
    settings = [setting for setting in compared.settings if setting.is_timed or not curve.by_time]
    curves = [figures.median_curve(setting.runs, curve.metric) for setting in settings]
    return any(len(steps) > 1 and values.any() for steps, values in curves)


def _drawn(compared: Comparison, curve: Curve) -> dict[str, Any]:
    figure, zero = figures.by_condition(compared, curve.metric, curve.axis, curve.over, curve.by_time)
    greek = curve.what.replace("Delta", "Δ").replace("alpha", "α").replace("sigma", "σ")
    what = Markup(re.sub(r"_([A-Za-z]+)", r"<sub>\1</sub>", greek))
    if zero:
        what += f" Not drawn, as it is 0 throughout: {'; '.join(zero)}."
    name = f"{curve.metric}_over_time" if curve.by_time else curve.metric
    return _figure(figure, name, curve.title, what, _ends(compared, curve.metric))


def _figure(figure: Figure, metric: str, title: str, what: Markup, alt_text: str) -> dict[str, Any]:
    """Close a figure, and return it for the template, with the content of its SVG.

    Args:
        alt_text: A description for screen readers.
    """
    name = "figure-" + metric.replace("_", "-")
    file = io.StringIO()
    with figures.plt.rc_context({"svg.fonttype": "none", "svg.hashsalt": name, "savefig.bbox": "standard"}):
        figure.savefig(file, format="svg")
    figures.plt.close(figure)
    content = file.getvalue().partition("</metadata>")[2].rpartition("</svg>")[0]
    # Ids must be unique in a page. The salt makes referenced ids unique; group ids repeat in every figure.
    svg = Markup(re.sub(r'<g id="[^"]*"', "<g", content))
    return {"name": name, "svg": svg, "inches": figure.get_size_inches(), "title": title, "what": what, "alt": alt_text}


def _ends(compared: Comparison, metric: str) -> str:
    """Describe the curves: where each begins and ends."""
    sentences = []
    for setting in compared.settings:
        steps, values = figures.median_curve(setting.runs, metric)
        if len(steps):
            first, last = (f"{values[at]:.3g} at step {steps[at]}" for at in (0, -1))
            sentences.append(f"{setting.name}: from {first} to {last}.")
    return " ".join(sentences)


# ---- learners ----


def _learners(compared: Comparison) -> dict[str, Any] | None:
    """Return the error of each learner's own weights and of the model at w_a; None if no run has several."""
    rows = []
    for setting in compared.settings:
        by_learner = [run.error_percent_by_learner for run in setting.runs]
        if setting.runs[0].ranks == 1 or not any(np.isfinite(errors).any() for errors in by_learner):
            continue
        cells = [[run.error_percent for run in setting.runs]]
        cells += [[float(of(errors)) for errors in by_learner if len(errors)] for of in (np.mean, np.max, np.min)]
        written = [_cell(errors, lambda error: f"{error:.2f}") for errors in cells]
        rows.append((setting.name, [*written, DISTANCE.cell(setting.runs)]))
    if not rows:
        return None
    alt_text = ". ".join(
        f"{name}: {cells[0]['median']} at w_a, learners {cells[2]['median']} to {cells[3]['median']}"
        for name, cells in rows
    )
    figure = figures.error_by_learner(compared)
    what = Markup("Dots: the weights of each learner; bar: the model at w<sub>a</sub>, their mean.")
    return {"rows": rows, "figure": _figure(figure, "learners", "Held-out error by learner", what, alt_text)}


def _staleness(compared: Comparison) -> list[tuple[str, list[str]]]:
    """Return AD-PSGD's steps, in percent, by how many averages came between gradient and update."""
    percents = ((setting.name, staleness_percent(setting.runs, STALENESS_SHOWN)) for setting in compared.settings)
    return [(name, [f"{share:.1f}" for share in shares]) for name, shares in percents if shares]


# ---- environment ----


def _environment(compared: Comparison) -> dict[str, list[str]]:
    """Return versions, hosts and code. Where runs differ, each value has the number of its runs."""
    runs = compared.runs
    recorded = [_recorded(run) for run in runs]
    rows = {}
    for heading in dict.fromkeys(heading for facts in recorded for heading, value in facts.items() if value):
        counts = Counter(facts.get(heading) or "not recorded" for facts in recorded)
        rows[heading] = [text if n == len(runs) else f"{text} ({n} of {len(runs)} runs)" for text, n in counts.items()]
    return rows


def _recorded(run: Run) -> dict[str, str | None]:
    hosts = Counter(run.result.get("hosts") or [])
    versions = run.result.get("versions") or {}
    return {
        "machine": run.result.get("machine"),
        "hosts (ranks on each)": ", ".join(f"{host} ({number})" for host, number in hosts.items()),
        "device": run.result.get("device") or run.result["config"].get("device", "cpu"),
        "gradient all-reduce": run.result.get("gradient_backend"),
        "code (git)": run.result.get("git"),
    } | {name.replace("mpi_library", "MPI library"): version for name, version in versions.items()}
