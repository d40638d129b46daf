"""Write the results as Markdown: steps.md and exchange.md, with commands, machine and versions."""

from __future__ import annotations

from pathlib import Path

from benchmarks.comm.measurements import EXCHANGE, STEP, Job
from benchmarks.comm.methods import FLOOR
from benchmarks.timing.output import Lines, Row, duration, size_name
from horovod_dpsgd.report import table

Measured = dict[Job, Lines]
NAMES = {  # of algorithms, in the order of the first table
    "dpsgd": "DPSGD, by MPI",
    "script": "DPSGD by `DecentralizedOptimizer`, by MPI",
    "dpsgd-gloo": "DPSGD, by gloo",
    "ssgd": "SSGD: Horovod, by MPI",
    "ssgd-gloo": "SSGD: DistributedDataParallel, by gloo",
    "decent-dp": "decent-dp, by gloo",
}


def write(measured: Measured, folder: Path) -> list[Path]:
    """Write both files, and return their paths."""
    folder.mkdir(parents=True, exist_ok=True)
    files = []
    for name, title, script, text_of in (
        ("steps", "A training step", STEP, steps),
        ("exchange", "One exchange of weights", EXCHANGE, exchange),
    ):
        chosen = {job: result for job, result in measured.items() if job.script == script}
        done = {job: result for job, result in chosen.items() if result.rows}
        parts = [f"# {title}", *([text_of(done), provenance(done)] if done else []), not_measured(chosen)]
        files.append(folder / f"{name}.md")
        files[-1].write_text("\n\n".join(part for part in parts if part) + "\n")
    return files


def steps(measured: Measured) -> str:
    """Return a table of how much longer steps take than local ones, by place, and one with all that was measured."""
    places = list(dict.fromkeys(job.place for job in measured))
    rows = [(job.place, row) for job, result in measured.items() for row in result.rows]
    ratios = {(row["algo"], place): f"{over_local(row):.2f}" for place, row in rows}
    known = [algo for algo in NAMES if any(row["algo"] == algo for _, row in rows)]
    summary = [[NAMES[algo], *(ratios.get((algo, place), "-") for place in places)] for algo in known]
    alone = {place: duration(row["local_alone"]) for place, row in reversed(rows)}  # the first of a place counts
    summary.append(["one without communication takes", *(alone[place] for place in places)])
    header = ["between", "step by", "takes", "x local beside it (quartiles)", "x local alone", "not hidden"]
    details = table.markdown(header, [[place, *_cells_of_step(row)] for place, row in rows])
    return "\n\n".join([STEPS, table.markdown(["step by", *places], summary), DETAILS, details])


def _cells_of_step(row: Row) -> list[str]:
    low, high = row["ratio_quartiles"]
    return [
        NAMES[row["algo"]],
        duration(row["seconds"]),
        f"{row['ratio']:.3f} ({low:.3f} - {high:.3f})",
        f"{row['ratio_to_alone']:.3f}",
        "-" if row["exposed"] is None else duration(row["exposed"]),
    ]


def over_local(row: Row) -> float:
    """Return how many times as long a step takes as a local one without any algorithm.

    The local steps in turns with it tell that best, unless threads of the algorithm slow them down too: Horovod's, and
    the progress engine between nodes.
    """
    has_threads = row["algo"] == "ssgd" or row["nodes"] > 1
    return float(row["ratio_to_alone" if has_threads else "ratio"])


def exchange(measured: Measured) -> str:
    return "\n\n".join([EXCHANGES, *map(_exchange_of, measured, measured.values())])


def _exchange_of(job: Job, measured: Lines) -> str:
    """Return the table of one job: a row per size, a column per method, with time and ratio to the floor."""
    rows = measured.rows
    names = list(dict.fromkeys(row["method"] for row in rows))
    lines = []
    for nbytes in dict.fromkeys(row["bytes"] for row in rows):
        row_of = {row["method"]: row for row in reversed(rows) if row["bytes"] == nbytes}  # the first of two floors
        phases: dict[str, float] = next((row["phases"] for row in row_of.values() if "phases" in row), {})
        cells = [_cell(row_of[name]) if name in row_of else "-" for name in names]
        lines.append([size_name(nbytes), *cells, " + ".join(map(duration, phases.values()))])
    title = f"## {measured.about['learners']} learners, {job.place}"
    return "\n\n".join([title, table.markdown(["size", *names, "gossip: copy + mix"], lines)])


def _cell(row: Row) -> str:
    """Return "9.2 ms (1.04)", and the bytes sent where they were counted: "1.2 s (90, sends 3.1 x)"."""
    if row["method"] == FLOOR:
        return duration(row["seconds"])
    sent = f", sends {row['sent']:.1f} x" if "sent" in row else ""
    return f"{duration(row['seconds'])} ({row['ratio']:.3g}{sent})"


def not_measured(measured: Measured) -> str:
    lines = [[result.name, line["what"], line["reason"]] for result in measured.values() for line in result.skipped]
    lines += [[result.name, "not yet"] for result in measured.values() if not result.rows and not result.skipped]
    return "\n".join(["Not measured:", "", *(f"* {': '.join(dict.fromkeys(line))}" for line in lines)]) if lines else ""


def provenance(measured: Measured) -> str:
    """Return commands, machine, code and versions, as Markdown."""
    turns = sorted({row["turns"] for result in measured.values() for row in result.rows})
    commands = "\n".join(f"    {result.about.get('typed') or job.shown()}" for job, result in measured.items())
    machines, dates, commits = (
        "; ".join(sorted({str(result.about[key]) for result in measured.values()}))
        for key in ("machine", "date", "git")
    )
    versions = {
        ", ".join(f"{name} {number}" for name, number in run.about["versions"].items()) for run in measured.values()
    }
    return (
        f"Commands (all by `python benchmarks/comm/run.py`):\n\n{commands}\n\n"
        f"{turns[0]} to {turns[-1]} turns. Machine: {machines}. Measured {dates}. Code: {commits}.\n"
        f"Versions: {'; '.join(sorted(versions))}."
    )


STEPS = "How many times as long a training step takes as one without communication:"
DETAILS = (
    "All that was measured. Steps take turns with local ones, which do not communicate (`beside it`). A time ends when "
    "the last learner is done. Times are medians over the turns, and ratios are taken within each turn. `not hidden`: "
    "the communication that a step waited for. Threads that an algorithm leaves running (Horovod's, and between hosts "
    "the progress engine, which ends the last exchange of a turn) slow down the local steps beside it too. So there "
    "the first table compares with local steps before and after the algorithm (`alone`). All use SGD with momentum and "
    "torch's fused kernel."
)
EXCHANGES = (
    "Medians over the turns, and in brackets the ratio to the floor: `torch.lerp(a, b, 0.5, out=c)` in private memory, "
    "by as many learners at the same time. Horovod was measured last, beside a floor of its own, as its background "
    "thread disturbs the others. Between hosts `sends` is what a host sends over the network, in sizes of the buffer."
)
