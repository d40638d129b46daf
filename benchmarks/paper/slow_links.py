"""Training over a slow link: the wall time and the final held-out loss of DPSGD, and of what people use there today.

No method here depends on when a message arrives, so the loss does not depend on the network. It is that of whole runs
on one host. `link_costs` times the steps of all methods on emulated hosts, one for each learner.
"""

import json
import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, NullLocator

from benchmarks.paper import cv, nlp
from benchmarks.paper.cells import SSGD, Cell, Method, Net, dpsgd, file_name, settings
from benchmarks.paper.experiment import Experiment, Outcomes, Scale, markdown
from benchmarks.paper.launch import Job
from benchmarks.paper.measurement import Measurement
from benchmarks.paper.mixing import MIX_AFTER_UPDATE
from benchmarks.paper.points import Point
from horovod_dpsgd.report import figures, table
from horovod_dpsgd.report.runs import Run

LEARNERS = 4
LINKS = {"20mbit": "20 Mbit/s", "2mbit+50ms": "2 Mbit/s, 50 ms"}
EVERY_TENTH_STEP = ("local_steps=10", "compression=bfloat16")
LOCAL = ("topology=complete", *EVERY_TENTH_STEP, MIX_AFTER_UPDATE)
RESCALED = "rescale_updates=true"


def _ddp(label: str, *changes: str) -> Method:
    return replace(SSGD, label=label, arguments=(*SSGD.arguments, *settings(*changes)), uses_mpi=False)


DDP = _ddp("DDP")
WHOLE = (DDP, _ddp("DDP, bfloat16", "compression=bfloat16"), dpsgd("DPSGD, rescaled", RESCALED))
COMPRESSED = dpsgd("DPSGD, compression=64", RESCALED, "compression=64")
FEW_BYTES = (
    dpsgd("DPSGD, 10 local steps", *EVERY_TENTH_STEP),
    dpsgd("local SGD", *LOCAL),
    dpsgd("DiLoCo", *LOCAL, "outer_lr=0.7", "outer_momentum=0.5"),
    _ddp("DDP, PowerSGD", "power_sgd_rank=2"),
)
METHODS = (*WHOLE, COMPRESSED, *FEW_BYTES)
AT_THE_HIGHER_RATE = ("local SGD", *(method.label for method in (*WHOLE, COMPRESSED)))

Row = tuple[Cell, list[Run]]


class LinkCosts(Measurement):
    """A run of link_costs.py."""

    argv = Job.argv
    skip_reason = Job.skip_reason


@dataclass(frozen=True)
class SlowLinkTask:
    """A task and its learning rates.

    The first seed tries all `rates`. The other seeds use the better one: `others[method]`, or else the first.

    Attributes:
        longer: The steps of further runs, in which the methods that send few bytes can make up for their higher loss.
        more_learners: The learners of further runs with `compression=64`, at the same global batch size.
    """

    net: Net
    rates: tuple[str, ...]
    others: Mapping[str, str]
    longer: int = 0
    more_learners: int = 0
    links: tuple[str, ...] = ("20mbit",)

    def experiment(self, name: str, folder: str) -> Experiment:
        tuning = [self._cell(method, rate) for method in METHODS for rate in self.rates]
        cells = list(dict.fromkeys([*tuning, *self._rows]))
        return Experiment(
            name,
            folder,
            "1 h",
            "time and loss over a slow link",
            self.report,
            cells,
            plan=self.jobs,
            key_columns=lambda _cell, run: {"run": run.folder.name},
        )

    def _cell(self, method: Method, rate: str = "", steps: int = 0, learners: int = 0) -> Cell:
        rate = rate or self.others.get(method.label, self.rates[0])
        name = f"slow-links-{self.net.recipe}-{file_name(method.label)}-{rate}"
        if steps:
            name += f"-{steps}-steps"
        if learners:
            name += f"-{learners}-learners"
        argv = ("--lr", rate, *settings("eval_every=0", "eval_own=false", "checkpoint_at_end=false"))
        argv += ("--max-steps", str(steps)) if steps else ()
        return Cell(self.net, method, learners or LEARNERS, (), argv, name)

    @property
    def _rows(self) -> list[Cell]:
        longer = [self._cell(method, steps=self.longer) for method in FEW_BYTES if self.longer]
        larger = [self._cell(COMPRESSED, learners=self.more_learners)] if self.more_learners else []
        return [*map(self._cell, METHODS), *longer, *larger]

    def _costs(self, link: str) -> LinkCosts:
        # A step that sends whole copies takes seconds, and hardly varies
        steps = {method: (2, 1) if method in WHOLE else (10, 20) for method in METHODS}
        methods = [(method.label, *steps[method], self._cell(method).job(0).arguments) for method in METHODS]
        name = f"slow-links-{self.net.recipe}-{link}"
        arguments = (self.net.area, json.dumps(methods))
        return LinkCosts(
            name,
            "benchmarks/paper/link_costs.py",
            LEARNERS,
            arguments,
            LEARNERS,
            link,
            uses_mpi=False,
            files=("costs.jsonl",),
            ended="costs.jsonl",
        )

    def jobs(self, cells: Sequence[Cell], _scale: Scale, seeds: Sequence[int]) -> list[Job]:
        """Return the runs on one host, then those over the links. Runs that can share a launch follow each other."""
        runs = [cell.job(seed) for seed in seeds for cell in cells if seed == seeds[0] or cell in self._rows]
        return [*sorted(runs, key=lambda job: (job.learners, not job.uses_mpi)), *map(self._costs, self.links)]

    def report(self, outcomes: Outcomes) -> Iterator[str]:
        rows = [(cell, runs) for cell in self._rows if (runs := outcomes.runs[cell])]
        measured = {found.setup["link"]: found for found in outcomes.loaded.measured}
        costs = {
            LINKS[link]: {point["method"]: point for point in measured[name].points}
            for link in self.links
            if (name := self._costs(link).name) in measured
        }
        yield f"{self.net.label}. Median (range): of the seeds for the loss, of three blocks of steps for the time."
        yield markdown([_entries(row, costs) for row in rows])
        if costs:
            rows = [(cell, runs) for cell, runs in rows if cell.learners == LEARNERS]
            first = next(iter(costs.values()))
            over_bytes = _figure(rows, {"MB that a host sends in the run": (first, _megabytes)})
            over_time = _figure(rows, {f"seconds at {link}": (points, _seconds) for link, points in costs.items()})
            yield outcomes.shown(over_bytes, "Final loss over the bytes", "-bytes")
            yield outcomes.shown(over_time, "Final loss over the wall time", "-time")
            yield f"The links were measured at commit {', '.join({found.setup['git'] for found in measured.values()})}."


def _seconds(costs: Point, steps: int) -> list[float]:
    """Return the time of a run at the speed of each block."""
    return [costs["start_seconds"] + (steps - costs["start_steps"]) * seconds for seconds in costs["seconds"]]


def _megabytes(costs: Point, steps: int) -> list[float]:
    return [steps * nbytes / 1e6 for nbytes in costs["bytes"]]


def _entries(row: Row, costs: Mapping[str, Mapping[str, Point]]) -> dict[str, object]:
    cell, runs = row
    steps = runs[0].result["steps"]
    entries = {"method": cell.method.label, "learners": cell.learners, "learning rate": runs[0].result["lr"]}
    entries |= {"steps": steps, "final held-out loss": table.median_and_range([run.heldout_loss for run in runs], 2)}
    for link, points in costs.items():
        own = points[cell.method.label] if cell.learners == LEARNERS else None
        entries.setdefault("MB per step", f"{statistics.fmean(_megabytes(own, 1)):.4f}" if own else "")
        entries[f"seconds at {link}"] = table.median_and_range(_seconds(own, steps), 0) if own else ""
    return entries | {"runs": len(runs)}


Cost = Callable[[Point, int], list[float]]


def _figure(rows: Sequence[Row], panels: Mapping[str, tuple[Mapping[str, Point], Cost]]) -> Figure:
    figure, grid = figures.panels(len(panels))
    for axes, (label, (points, cost)) in zip(grid, panels.items(), strict=True):
        for method, marker in zip(METHODS, "sDo*^v<P", strict=True):
            own = [runs for cell, runs in rows if cell.method == method]
            if own:
                x = [statistics.median(cost(points[method.label], runs[0].result["steps"])) for runs in own]
                _draw(axes, method, marker, x, [[run.heldout_loss for run in runs] for runs in own])
        axes.set(xlabel=label, ylabel="final held-out loss", xscale="log")
        axes.xaxis.set(major_locator=LogLocator(subs=(1, 2, 5)), major_formatter="{x:g}", minor_locator=NullLocator())
    figures.legend_above(figure, grid, "Median and range of the seeds, DDP's in gray. Lines lead to the longer runs")
    return figure


def _draw(axes: Axes, method: Method, marker: str, x: list[float], losses: list[list[float]]) -> None:
    (line,) = axes.plot(x, list(map(statistics.median, losses)), marker=marker, markersize=9, label=method.label)
    axes.vlines(x, list(map(min, losses)), list(map(max, losses)), line.get_color())
    if method == DDP:
        axes.axhspan(min(losses[0]), max(losses[0]), color="0.9", zorder=0)


VGG11 = replace(cv.PLAIN, options=settings("data_options.channels_last=true"))
TASKS = {
    "cifar10": SlowLinkTask(VGG11, ("0.025", "0.05"), {}),
    "novels": SlowLinkTask(
        nlp.NOVELS, ("0.003", "0.006"), dict.fromkeys(AT_THE_HIGHER_RATE, "0.006"), 800, 16, tuple(LINKS)
    ),
}
EXPERIMENTS = [task.experiment(f"slow-links-{name}", "slow-links") for name, task in TASKS.items()]
