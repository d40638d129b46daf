"""Compare DPSGD with DDP and torchft: the time to DDP's held-out loss on MNIST. results/comparison has the method.

    python -m benchmarks.comparison --jobs 3 --output runs/comparison

run:    five methods on a fast network, on a slow link, with a straggler, and with all of that and deaths.
report: the table and the figure of the runs that have finished. `run` ends with it.
tune:   each method's grid of settings, by the loss at equal steps. torchft listens on all networks, so put
        `python -m benchmarks.two_hosts --hosts 1` before this command.
demo:   DPSGD and DDP with a straggler and deaths, in three minutes. It needs neither emulated hosts nor torchft.

Runs that the folder already holds are not repeated.
"""

import argparse
import itertools
import math
from dataclasses import replace
from pathlib import Path

from benchmarks.comparison import plan
from benchmarks.comparison.report import loss_at_target_step, report
from benchmarks.comparison.runs import measure_all, read
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.terminal.command_line import OneLineParser, count


def tune(args: argparse.Namespace) -> str:
    runs = []
    for method in args.methods:
        for values in itertools.product(*plan.GRIDS[method].values()):
            settings, name = dict(zip(plan.GRIDS[method], values, strict=True)), "-".join(map(str, values))
            runs.append(replace(plan.reference(plan.TUNING_SEED), situation=name, method=method, settings=settings))
    results = measure_all(runs, args.output / "tuning.jsonl", args.data_dir, args.jobs)
    lines = []
    for method in args.methods:
        losses = [(loss_at_target_step(r), r["settings"]) for r in results if r["method"] == method]
        losses.sort(key=lambda pair: (math.isnan(pair[0]), pair[0]))
        lines += [f"{method} {settings}: {loss:.4f}" for loss, settings in losses]
    return "\n".join(lines)


def compare(args: argparse.Namespace) -> str:
    path, runs = args.output / "runs.jsonl", []
    if args.what == "demo":
        faults = {"seconds": args.seconds or 150, "speeds": plan.STRAGGLER, "deaths": ("killed",)}
        runs = [plan.planned("a-straggler-and-deaths", method, 0, **faults) for method in ("dpsgd", "ddp")]
        runs, args.jobs = [*runs, plan.reference(0)], 3
    elif args.what == "run":
        for seed, situation, method in itertools.product(range(args.seeds), args.situations, args.methods):
            run = plan.planned(situation, method, seed, hosts=True, **plan.SITUATIONS[situation])
            timeout = {"timeout": args.torchft_timeout} if args.torchft_timeout and method in plan.OF_TORCHFT else {}
            runs.append(replace(run, seconds=args.seconds or run.seconds, settings=run.settings | timeout))
        if args.seconds or "ddp" not in args.methods or "fast-network" not in args.situations:
            runs += map(plan.reference, range(args.seeds))
    results = measure_all(runs, path, args.data_dir, args.jobs) if runs else read(path)
    table = report(results, args.output / "comparison.png")
    (args.output / "table.md").write_text(table + "\n")
    return table


def main() -> None:
    parser = OneLineParser("python -m benchmarks.comparison", description=__doc__)
    add = parser.add_argument
    add("what", nargs="?", choices=["run", "report", "tune", "demo"], default="run", help="default: %(default)s")
    add("--output", type=Path, default=Path("runs/comparison"), metavar="FOLDER", help="default: %(default)s")
    add("--data-dir", type=Path, metavar="FOLDER", help="of MNIST (default: download it)")
    add("--methods", nargs="+", choices=plan.GRIDS, default=list(plan.GRIDS), help="default: all")
    add("--situations", nargs="+", choices=plan.SITUATIONS, default=list(plan.SITUATIONS), help="default: all")
    add("--seeds", type=count, default=3, metavar="N", help="default: %(default)s")
    add("--seconds", type=count, metavar="N", help="the time limit of each run (default: that of its situation)")
    add("--torchft-timeout", type=count, metavar="SECONDS", help="of its all-reduce (default: torchft's, 60)")
    add("--jobs", type=count, default=1, metavar="N", help="runs at the same time; two cores carry 3 (default: 1)")
    args = parser.parse_args()
    try:
        print(tune(args) if args.what == "tune" else compare(args))
    except UserError as error:
        parser.error(str(error))


if __name__ == "__main__":
    main()
