"""Measure elastic jobs on one host, with the task and the code of `python -m benchmarks.comparison`.

    python -m benchmarks.two_hosts --hosts 1 python -m benchmarks.elastic deaths --output runs/elastic
    python -m benchmarks.two_hosts --hosts 1 python -m benchmarks.elastic stragglers --output runs/elastic
    python -m benchmarks.elastic cost --output runs/elastic
    python -m benchmarks.elastic report --output runs/elastic

deaths:     one of four learners is killed every half minute. torchft listens on all networks, hence the emulated host.
stragglers: the same with learners of speeds 1, 1, 1/2 and 1/5. The method torchrun is DPSGD in a fixed group, and is
            spared the deaths.
cost:       the time of a step of two learners when nothing fails: elastic, and in fixed groups of torchrun and mpirun.
report:     print the tables of what the folder holds, and draw its figures. The others end with it.

Runs that the folder already holds are not repeated.
"""

import argparse
from importlib.util import find_spec
from pathlib import Path

from benchmarks.comparison.plan import OF_TORCHFT, Run, planned, reference
from benchmarks.comparison.runs import measure_all
from benchmarks.elastic.report import report
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.terminal.command_line import OneLineParser, count, exit_on_user_error

METHODS = {
    "deaths": ["elastic", "ddp", "torchft"],
    "stragglers": ["asynchronous", "torchrun", "torchft", "ddp", "diloco", "elastic"],
    "cost": ["elastic", "torchrun", "mpirun"],
}
WIDTHS = (128, 2048)  # of the networks of `cost`


def runs_of(what: str, method: str, seed: int, seconds: int | None) -> list[Run]:
    if what == "cost":
        busy = {"seconds": seconds or 5, "speeds": (1, 1), "batch_seconds": 0}
        return [planned(f"width-{width}", method, seed, width=width, **busy) for width in WIDTHS]
    speeds = (1, 1, 1 / 2, 1 / 5) if what == "stragglers" else (1, 1, 1, 1)
    deaths, method = () if method == "torchrun" else ("killed",), "dpsgd" if method == "asynchronous" else method
    return [planned(what, method, seed, seconds=seconds or 90, speeds=speeds, batch_seconds=0.1, deaths=deaths)]


def measure(args: argparse.Namespace) -> None:
    known = [method for method in METHODS[args.what] if method not in OF_TORCHFT or find_spec("torchft")]
    if unknown := set(args.methods) - set(known):
        raise UserError(f"{args.what} cannot measure {', '.join(unknown)} here, only {', '.join(known)}")
    runs = [] if args.what == "cost" else [reference(seed) for seed in range(args.seeds)]
    for seed in range(args.seeds):
        runs += [run for method in args.methods or known for run in runs_of(args.what, method, seed, args.seconds)]
    measure_all(runs, args.output / f"{args.what}-runs.jsonl", args.data_dir)


def main() -> None:
    parser = OneLineParser("python -m benchmarks.elastic", description=__doc__)
    parser.add_argument("what", choices=[*METHODS, "report"])
    parser.add_argument("--methods", nargs="+", default=[], metavar="METHOD", help="default: all")
    parser.add_argument("--output", type=Path, required=True, metavar="FOLDER")
    parser.add_argument("--data-dir", type=Path, metavar="FOLDER", help="of MNIST (default: download it)")
    parser.add_argument("--seeds", type=count, default=3, metavar="N", help="default: %(default)s")
    parser.add_argument("--seconds", type=count, metavar="N", help="of a run (default: 90, and 5 for cost)")
    args = parser.parse_args()
    with exit_on_user_error(parser.prog):
        if args.what != "report":
            measure(args)
        print(report(args.output))


if __name__ == "__main__":
    main()
