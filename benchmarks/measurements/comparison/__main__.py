"""Compare DPSGD with DDP and torchft: a small transformer trains for a fixed time. results/comparison has the method.

    python -m benchmarks.measurements.comparison --jobs 3 --data-dir TEXT --output runs/comparison

run:    five methods on a fast network, on a slow link, and on that link with a straggler and faults.
report: the table and the figure of the runs that have finished. `run` ends with it.
tune:   each method's settings for each link, by the final loss with a separate seed.
demo:   the last situation with one seed, in four minutes. It needs no torchft. Where hosts cannot be emulated, it has
        no slow link and no silent host.

Runs that the folder already holds are not repeated.
"""

import argparse
import math
from dataclasses import replace
from itertools import product, zip_longest
from pathlib import Path

from benchmarks.measurements.comparison import plan
from benchmarks.measurements.comparison.report import report
from benchmarks.measurements.comparison.runs import TEXT_HELP, measure_all
from benchmarks.measurements.harness.store import read
from benchmarks.measurements.two_hosts.netns import why_not
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.terminal.command_line import OneLineParser, count


def tune(args: argparse.Namespace) -> str:
    methods = {plan.TUNED_AS.get(method, method) for method in args.methods}
    best = {(link, method): settings for (link, method), settings in plan.TUNED.items() if method in methods}
    for key in args.settings:
        candidates = {
            (link, method): [plan.trial(link, method, settings | {key: value}) for value in plan.GRIDS[method][key]]
            for (link, method), settings in best.items()
            if key in settings
        }
        # So that different methods run together, as in the comparison
        trials = [run for together in zip_longest(*candidates.values()) for run in together if run]
        results = measure_all(trials, args.output / "tuning.jsonl", args.data_dir, args.jobs)
        losses = {(r["method"], r["situation"]): r["losses"][-1] for r in results if math.isfinite(r["losses"][-1])}
        for cell, runs in candidates.items():
            best[cell] = min(runs, key=lambda run: losses.get((run.method, run.situation), math.inf)).settings
    return "\n".join(f"{cell}: {settings}" for cell, settings in best.items())


def compare(args: argparse.Namespace) -> str:
    path = args.output / "runs.jsonl"
    runs = []
    if args.what == "demo":
        faults = plan.SITUATIONS["all-at-once"] | ({"rate": None, "deaths": ("killed",)} if why_not() else {})
        name = "a-straggler-and-deaths"
        if faults["rate"]:
            name = f"a-slow-link,-{name}"
        methods = ("dpsgd", "ddp", "powersgd")
        args.jobs = 3
        runs = [plan.planned(name, method, 0, hosts=not why_not(), **faults) for method in methods]
    elif args.what == "run":
        for seed, situation, method in product(range(args.seeds), args.situations, args.methods):
            run = plan.planned(situation, method, seed, hosts=True, **plan.SITUATIONS[situation])
            timeout = {"timeout": args.torchft_timeout} if args.torchft_timeout and method in plan.OF_TORCHFT else {}
            runs.append(replace(run, settings=run.settings | timeout))
    runs = [replace(run, seconds=args.seconds or run.seconds) for run in runs]
    results = measure_all(runs, path, args.data_dir, args.jobs) if runs else read(path)
    table = report(results, args.output / "comparison.png")
    (args.output / "table.md").write_text(table + "\n")
    return table


def main() -> None:
    parser = OneLineParser("python -m benchmarks.measurements.comparison", description=__doc__)
    add = parser.add_argument
    situations = list(plan.SITUATIONS)
    add("what", nargs="?", choices=["run", "report", "tune", "demo"], default="run", help="default: %(default)s")
    add("--output", type=Path, default=Path("runs/comparison"), metavar="FOLDER", help="default: %(default)s")
    add("--data-dir", type=Path, metavar="FOLDER", help=TEXT_HELP)
    add("--methods", nargs="+", choices=plan.METHODS, default=plan.METHODS, help="default: all")
    add("--situations", nargs="+", choices=situations, default=situations[:3], help="default: the first three")
    tunable = list(dict.fromkeys(key for grid in plan.GRIDS.values() for key in grid))
    add("--settings", nargs="+", choices=tunable, default=tunable, help="for `tune`, in this order (default: all)")
    add("--seeds", type=count, default=3, metavar="N", help="default: %(default)s")
    add("--seconds", type=count, metavar="N", help=f"of each run (default: {plan.PlannedRun.seconds})")
    add("--torchft-timeout", type=count, metavar="SECONDS", help=f"of its all-reduce (default: {plan.TIMEOUT})")
    add("--jobs", type=count, default=1, metavar="N", help="runs that start together; two cores carry 3 (default: 1)")
    args = parser.parse_args()
    try:
        print(tune(args) if args.what == "tune" else compare(args))
    except UserError as error:
        parser.error(str(error))


if __name__ == "__main__":
    main()
