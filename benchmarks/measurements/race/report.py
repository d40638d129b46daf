"""The tables and the figure of the race."""

import math
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from statistics import median

from benchmarks.measurements.harness.store import Row
from benchmarks.measurements.race import plan
from benchmarks.measurements.race.results import Results, counts_of, run_of, run_seconds, step_seconds
from horovod_dpsgd.report import figures
from horovod_dpsgd.report.table import markdown, median_and_range

MISSING = "not measured"
FIGURE = "race.png"
IN_ORDER = [entry for method in plan.NAMES for entry in plan.ENTRIES if entry.method == method]
LINK_TITLES = [f"{link}, with {latency} ms" if latency else str(link) for link, latency in plan.LINKS.items()]

Models = Mapping[str, Results]  # by title


def write(models: Models, output: Path) -> str:
    """Draw the figure, and return the tables. They also replace the marked parts of the folder's README.md."""
    counted = {title: results for title, results in models.items() if results.counted}
    raced = {title: results for title, results in counted.items() if _has_own_time(results)}
    parts = {
        "times": "\n\n".join(_times(title, results) for title, results in raced.items()),
        "steps": "\n\n".join(_steps(title, results) for title, results in counted.items()),
        "parts": "\n\n".join(_parts(title, results) for title, results in models.items()),
        "whole runs": _whole_runs(models),
    }
    if raced:
        _draw(raced, output / FIGURE)
        parts["times"] = f"![The seconds to SSGD's held-out loss, by method and link]({FIGURE})\n\n{parts['times']}"

    path = output / "README.md"
    page = path.read_text() if path.exists() else "".join(f"<!-- {name} -->\n<!-- end -->\n\n" for name in parts)
    page = re.sub(r"(?s)(<!-- ([\w ]+) -->\n).*?(<!-- end -->)", lambda at: f"{at[1]}{parts[at[2]]}\n{at[3]}", page)
    output.mkdir(parents=True, exist_ok=True)
    path.write_text(page)
    return "\n\n".join(parts.values())


def _has_own_time(results: Results) -> bool:
    return any(results.fastest(link, "dpsgd") for link in plan.LINKS)


def ratios(results: Results, link: int, *peers: str) -> list[float] | None:
    """Return for each seed the time of DPSGD's defaults over that of the fastest peer; None if a time is missing."""
    ours = results.fastest(link, "dpsgd")
    theirs = results.fastest(link, *peers)
    if not (ours and theirs):
        return None
    return [own / other for own, other in zip(results.times(ours), results.times(theirs), strict=True)]


def _cell(values: list[float] | None, digits: int) -> str:
    if values is None:
        return MISSING
    misses = sum(map(math.isinf, values))
    if 2 * misses >= len(values):
        return "misses the target"
    return median_and_range(values, digits) + (f", {misses} missed" if misses else "")


def _times(title: str, results: Results) -> str:
    def seconds(method: str, link: int) -> str:
        part = results.fastest(link, method)
        return _cell(results.times(part) if part else None, 0)

    rows = []
    for method, name in plan.NAMES.items():
        rows.append([f"{name}: seconds", *(seconds(method, link) for link in plan.LINKS)])
    for name, peers in {"Horovod": ["horovod"], "the best peer": plan.PEERS}.items():
        rows.append([f"**Defaults over {name}**", *(_cell(ratios(results, link, *peers), 2) for link in plan.LINKS)])
    return markdown([f"{title}: steps to send the model", *LINK_TITLES], rows)


def _steps(title: str, results: Results) -> str:
    rows = []
    for entry in IN_ORDER:
        line = results.counted.get(entry)
        rate = f"{line['lr']:g}" if line else ""
        if line and line["outer_lr"]:
            rate += f"; outer {line['outer_lr']:g}, momentum {line['outer_momentum']:g}"
        rows.append([plan.NAMES[entry.method], str(entry), rate, _cell(counts_of(line) if line else None, 0)])
    table = markdown([title, "Setting", "Learning rate", "Steps to the target"], rows)
    if plan.SSGD not in results.counted:
        return table
    targets = ", ".join(f"{target:.3f}" for target in results.counted[plan.SSGD]["targets"])
    return f"{table}\n\nThe seeds' targets are {targets}. {_sources(results.counted.values())}"


def _parts(title: str, results: Results) -> str:
    if not results.local:
        return f"{title}: {MISSING}."
    rows = []
    for link in plan.LINKS:
        for entry in [plan.LOCAL, *IN_ORDER]:
            part = results.parts.get((link, entry))
            if part:
                step = step_seconds(part)
                extra = run_seconds(part, steps=0)
                name = plan.NAMES.get(entry.method, "Control: no communication")
                rows.append([f"{link}: {part['rate']}", name, str(entry), f"{step:.2f}", f"{extra:.1f}"])
    table = markdown([f"{title}: link", "Method", "Setting", "Seconds per step", "Further seconds per run"], rows)
    local = f"A local step takes {step_seconds(results.local):.2f} s"
    return (
        f"{table}\n\n{local}, and the model has {results.local['model_bytes'] / 1e6:.0f} MB. {_sources(results.timed)}"
    )


def _whole_runs(models: Models) -> str:
    rows = []
    for title, results in models.items():
        for (link, entry), whole in results.wholes.items():
            seconds = whole["seconds"]
            measured = seconds["start"] + sum(seconds["steps"]) + seconds["end"]
            product = run_seconds(results.parts[link, entry], whole["steps"])
            target = results.counted[entry]["targets"][plan.SEEDS.index(run_of(whole).seed)]
            row = [f"{title}, {plan.NAMES[entry.method]}", str(link), str(whole["steps"])]
            rows.append([*row, f"{measured:.0f}", f"{product:.0f}", f"{whole['loss']:.3f}", f"{target:.3f}"])
    columns = ["Run", "Link", "Steps", "Seconds", "Seconds from its part", "Held-out loss", "Target"]
    return markdown(columns, rows) if rows else f"Whole runs: {MISSING}."


def _sources(lines: Iterable[Row]) -> str:
    sources = set()
    for line in lines:
        versions = ", ".join(f"{name} {version}" for name, version in line["versions"].items() if version)
        sources.add(f"commit {line['commit']} on {line.get('device', 'cpu')} ({line['machine']}), with {versions}")
    return f"Measured at {'; '.join(sorted(sources))}."


def _draw(models: Models, path: Path) -> None:
    """Draw each method's median time, and the range of the seeds around it."""
    figure, grid = figures.panels(len(models), (4.2, 3.6), one=(7.0, 3.8))
    for axes, (title, results) in zip(grid, models.items(), strict=True):
        for (method, name), style in zip(plan.NAMES.items(), figures.STYLES.values(), strict=False):
            parts = {link: results.fastest(link, method) for link in plan.LINKS}
            times = {link: results.times(part) for link, part in parts.items() if part}
            if times:
                axes.plot(list(times), list(map(median, times.values())), marker="o", label=name, **style)
                low = list(map(min, times.values()))
                high = list(map(max, times.values()))
                axes.fill_between(list(times), low, high, color=style["color"], alpha=0.15, linewidth=0)
        axes.set(title=title, xlabel="steps that the model takes to send", ylabel="seconds to SSGD's held-out loss")
        axes.set(xscale="log", ylim=(0, None))
        axes.set_xticks(list(plan.LINKS), labels=[title.replace(", with ", "\n") for title in LINK_TITLES])
        axes.minorticks_off()
    figures.legend_above(figure, grid)
    figure.savefig(path, dpi=130)
