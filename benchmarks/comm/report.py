"""Write the results as Markdown, a page for each script, with commands, machine and versions."""

from collections.abc import Sequence
from pathlib import Path

from benchmarks.comm.measurements import EXCHANGE, NETWORK, STEP, TRANSPORTS, Job
from benchmarks.comm.methods import FLOOR
from benchmarks.measurements.harness.measure import has_thread
from benchmarks.measurements.harness.output import Lines, duration, size_name, with_quartiles
from benchmarks.measurements.harness.store import Row
from horovod_dpsgd.report import table
from horovod_dpsgd.report.runs import grouped

Measured = dict[Job, Lines]
TITLES = {
    STEP: "# A training step",
    EXCHANGE: "# One exchange of weights",
    TRANSPORTS: "# One-sided MPI and messages",
    NETWORK: "# One-sided MPI with latency, two networks and large models",
}
NAMES = {  # of algorithms, in the order of the table
    "floor": "the floor: one copy of the weights, one mix",
    "dpsgd": "DPSGD, by MPI",
    "script": "DPSGD by `DecentralizedOptimizer`, by MPI",
    "dpsgd-gloo": "DPSGD, by torch.distributed",
    "ssgd": "SSGD: Horovod, by MPI",
    "ssgd-gloo": "SSGD: DistributedDataParallel, by gloo",
    "decent-dp": "decent-dp, by gloo",
}
NETWORK_COLUMNS = {  # the key in a row, and the unit
    "step, ms": ("seconds", 1e-3),
    "ratio": ("ratios", 1),
    "crossings": ("crossings", 1),
    "on the slower network, %": ("slow_share", 0.01),
    "CPU, ms": ("cpu", 1e-3),
}


def write(measured: Measured, folder: Path) -> list[Path]:
    """Write the files, and return their paths."""
    folder.mkdir(parents=True, exist_ok=True)
    pages = {folder / "steps.md": (STEP, steps), folder / "exchange.md": (EXCHANGE, exchange)}
    pages[folder / "transports.md"] = TRANSPORTS, transports
    pages[folder / "network.md"] = NETWORK, network
    for file, (script, text_of) in pages.items():
        chosen = {job: result for job, result in measured.items() if job.script == script}
        done = {job: result for job, result in chosen.items() if result.rows}
        parts = [TITLES[script], *([text_of(done), provenance(done)] if done else []), not_measured(chosen)]
        file.write_text("\n\n".join(filter(None, parts)) + "\n")
    return list(pages)


def steps(measured: Measured) -> str:
    """Return a table of how much longer steps take than local ones: a row per algorithm, a column per network."""
    places = list(dict.fromkeys(job.place for job in measured))
    rows = [(job.place, row) for job, result in measured.items() for row in result.rows]
    ratios = {(row["algo"], place): over_local(row) for place, row in rows}
    known = [algo for algo in NAMES if any(row["algo"] == algo for _, row in rows)]
    summary = [[NAMES[algo], *(ratios.get((algo, place), "-") for place in places)] for algo in known]
    alone = {place: duration(row["local_alone"]) for place, row in reversed(rows)}  # first row per network
    summary.append(["one without communication takes", *(alone[place] for place in places)])
    return "\n\n".join([STEPS, table.markdown(["step by", *places], summary)])


def over_local(row: Row) -> str:
    """Return the step time divided by that of a local step without a background thread."""
    if has_thread(row["algo"], row["nodes"]):
        return f"{row['ratio_to_alone']:.2f}"
    return with_quartiles(row)


def exchange(measured: Measured) -> str:
    return "\n\n".join([EXCHANGES, *map(_exchange_of, measured, measured.values(), strict=True)])


def _exchange_of(job: Job, measured: Lines) -> str:
    """Return the table of one job: a row per size, a column per method, with time and ratio to the floor."""
    names = list(dict.fromkeys(row["method"] for row in measured.rows))
    lines = []
    for nbytes, rows in grouped(measured.rows, lambda row: row["bytes"]).items():
        row_of = {row["method"]: row for row in reversed(rows)}  # the first of two floors
        lines.append([size_name(nbytes), *(_cell(row_of[name]) if name in row_of else "-" for name in names)])
    title = f"## {measured.about['learners']} learners, {job.place}"
    return "\n\n".join([title, table.markdown(["size", *names], lines)])


def _cell(row: Row) -> str:
    """Return "9.2 ms (1.04)", and the bytes sent where they were counted: "1.2 s (90, sends 3.1 x)"."""
    if row["method"] == FLOOR:
        return duration(row["seconds"])
    sent = f", sends {row['sent']:.1f} x" if "sent" in row else ""
    return f"{duration(row['seconds'])} ({row['ratio']:.3g}{sent})"


def transports(measured: Measured) -> str:
    tables = (f"## {job.learners} learners, {job.place}\n\n{transports_table(of.rows)}" for job, of in measured.items())
    return "\n\n".join([ROUNDS, *tables])


def transports_table(rows: Sequence[Row]) -> str:
    units = {"seconds": 1e-3, "ratios": 1, "sent": 1e6, "memory": 1e6}
    lines = [[row["model"], row["transport"], *(_spread(row[key], units[key]) for key in units)] for row in rows]
    return table.markdown(["model", "transport", "step, ms", "ratio", "sent, MB", "memory, MB"], lines)


def network(measured: Measured) -> str:
    tables = (f"## {job.learners} learners, {job.place}\n\n{network_table(of.rows)}" for job, of in measured.items())
    return "\n\n".join([NETWORKS, *tables])


def network_table(rows: Sequence[Row]) -> str:
    columns = {title: column for title, column in NETWORK_COLUMNS.items() if column[0] in rows[0]}
    lines = [
        [size_name(row["bytes"]), row["transport"], *(_spread(row[key], unit) for key, unit in columns.values())]
        for row in rows
    ]
    return table.markdown(["size", "transport", *columns], lines)


def _spread(rounds: list[float], unit: float) -> str:
    return table.median_and_range([value / unit for value in rounds], 4, "g")


def not_measured(measured: Measured) -> str:
    lines = [[result.name, line["what"], line["reason"]] for result in measured.values() for line in result.skipped]
    lines += [[result.name, "not yet"] for result in measured.values() if not result.rows and not result.skipped]
    return "\n".join(["Not measured:", "", *(f"* {': '.join(dict.fromkeys(line))}" for line in lines)]) if lines else ""


def provenance(measured: Measured) -> str:
    """Return commands, machine, code and versions, as Markdown."""
    rounds = sorted({row["turns"] for result in measured.values() for row in result.rows})
    commands = "\n".join(f"    {result.about.get('typed') or job.shown()}" for job, result in measured.items())
    runs = [result.about for result in measured.values()]
    machine, dates, commits = ("; ".join(sorted({str(run[key]) for run in runs})) for key in ("machine", "date", "git"))
    versions = {", ".join(f"{name} {number}" for name, number in run["versions"].items()) for run in runs}
    return (
        f"Commands (all by `python benchmarks/comm/run.py`):\n\n{commands}\n\n"
        f"{rounds[0]} to {rounds[-1]} rounds. Machine: {machine}. Measured {dates}. Code: {commits}.\n"
        f"Versions: {'; '.join(sorted(versions))}."
    )


STEPS = (
    "Step time divided by that of a local step, which does not communicate. With quartiles: the median of the ratios "
    "within rounds. Without: background threads run, so the local steps are those before and after the algorithm."
)
EXCHANGES = (
    "Median time, and its ratio to the floor: one `torch.lerp` in private memory, by all learners at once. Horovod has "
    "a floor of its own. `sends` is what a host sends over the network, in sizes of the buffer."
)
NETWORKS = (
    "Median (range) of the rounds, on learner 0. A step sleeps, as if a GPU computed, and partners are random. The "
    "ratio is to messages in the same round. `crossings` is the time of a step with a partner on the other host, in "
    "one-way latencies. `CPU` is what the progress engine takes in such a step, polling included."
)
ROUNDS = (
    "Median (range) of the rounds. The ratio is taken within a round: to the all-reduce for `mnist`, the default "
    "recipe, and to messages for `resnet18`. `sent` is per host and step. `memory` is the exchange's, per learner, "
    "with the buffers that MPI allocates for it."
)
