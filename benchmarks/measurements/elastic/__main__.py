"""Measure elastic jobs on one host, with the task and the code of `python -m benchmarks.measurements.comparison`.

    python -m benchmarks.measurements.two_hosts --hosts 1 \\
        python -m benchmarks.measurements.elastic deaths --output runs/elastic
    python -m benchmarks.measurements.two_hosts --hosts 1 \\
        python -m benchmarks.measurements.elastic stragglers --output runs/elastic
    python -m benchmarks.measurements.elastic cost --output runs/elastic
    python -m benchmarks.measurements.elastic report --output runs/elastic

deaths:     one of four learners is killed every minute. torchft listens on all networks, hence the emulated host.
stragglers: the same with learners of speeds 1, 1, 1/2 and 1/5. The method torchrun is DPSGD in a fixed group, and is
            spared the deaths.
cost:       the time of a step of two learners when nothing fails: elastic, and in fixed groups of torchrun and mpirun.
report:     print the tables of what the folder holds, and draw its figures. The others end with it.

Runs that the folder already holds are not repeated.
"""

import argparse
import itertools
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

from benchmarks.measurements.comparison.plan import NAMES, OF_TORCHFT, PlannedRun, planned
from benchmarks.measurements.comparison.report import report as compared
from benchmarks.measurements.comparison.runs import TEXT_HELP, measure_all
from benchmarks.measurements.harness.store import read
from horovod_dpsgd.errors import DataError, UserError
from horovod_dpsgd.report.table import markdown, median_and_range
from horovod_dpsgd.terminal.command_line import OneLineParser, count, exit_on_user_error

METHODS = {
    "deaths": ["elastic", "ddp", "torchft"],
    "stragglers": ["asynchronous", "torchrun", "torchft", "ddp", "diloco", "elastic"],
    "cost": ["elastic", "torchrun", "mpirun"],
}
WIDTHS = (32, 512)  # of the networks of `cost`


def runs_of(what: str, method: str, seed: int, seconds: int | None) -> list[PlannedRun]:
    if what == "cost":
        busy = {"seconds": seconds or 5, "speeds": (1, 1), "batch": 1, "batch_seconds": 0}
        return [planned(f"width-{width}", method, seed, width=width, **busy) for width in WIDTHS]
    speeds = (1, 1, 1 / 2, 1 / 5) if what == "stragglers" else (1, 1, 1, 1)
    deaths = () if method == "torchrun" else ("killed",)
    method = "dpsgd" if method == "asynchronous" else method
    return [planned(what, method, seed, seconds=seconds or 90, speeds=speeds, batch_seconds=0.1, deaths=deaths)]


def measure(args: argparse.Namespace) -> None:
    known = [method for method in METHODS[args.what] if method not in OF_TORCHFT or find_spec("torchft")]
    unknown = set(args.methods) - set(known)
    if unknown:
        raise UserError(f"{args.what} cannot measure {', '.join(unknown)} here, only {', '.join(known)}")
    pairs = itertools.product(args.methods or known, range(args.seeds))
    runs = [run for method, seed in pairs for run in runs_of(args.what, method, seed, args.seconds)]
    runs = [replace(run, is_whole_job=False) for run in runs]
    measure_all(runs, args.output / f"{args.what}-runs.jsonl", args.data_dir)


def report(folder: Path) -> str:
    """Draw the figures, and return the tables in Markdown. Raises DataError if nothing was measured."""
    results = {what: read(folder / f"{what}-runs.jsonl") for what in METHODS}
    parts = [compared(results[what], folder / f"{what}.png") for what in ("deaths", "stragglers") if results[what]]
    ms: dict[tuple[str, str], list[float]] = {}
    for result in results["cost"]:  # the first snapshot ends the warm-up
        seconds, batches = (result[key][-1] - result[key][1] for key in ("times", "batches"))
        steps = max(1, batches / len(result["speeds"]))
        ms.setdefault((str(result["width"]), NAMES[result["method"]]), []).append(1000 * seconds / steps)
    if ms:
        rows = [[*names, median_and_range(values, 1)] for names, values in sorted(ms.items())]
        parts.append(markdown(["width of the network", "", "ms a step"], rows))
    if not parts:
        raise DataError(f"{folder} holds no measurement")
    return "\n\n".join(parts)


def main() -> None:
    parser = OneLineParser("python -m benchmarks.measurements.elastic", description=__doc__)
    parser.add_argument("what", choices=[*METHODS, "report"])
    parser.add_argument("--methods", nargs="+", default=[], metavar="METHOD", help="default: all")
    parser.add_argument("--output", type=Path, required=True, metavar="FOLDER")
    parser.add_argument("--data-dir", type=Path, metavar="FOLDER", help=TEXT_HELP)
    parser.add_argument("--seeds", type=count, default=3, metavar="N", help="default: %(default)s")
    parser.add_argument("--seconds", type=count, metavar="N", help="of a run (default: 90, and 5 for cost)")
    args = parser.parse_args()
    with exit_on_user_error(parser.prog):
        if args.what != "report":
            measure(args)
        print(report(args.output))


if __name__ == "__main__":
    main()
