"""Race DPSGD against Horovod, PowerSGD and DiLoCo to the same held-out loss. results/race has the method.

    python -m benchmarks.measurements.race --data-dir DIR --output results/race

steps:  tune each method, and count its steps to the target. This phase can use a GPU.
times:  time a part of each run on each link, and some whole runs. This phase needs two idle cores.
report: write the tables and the figure. The command always ends with it.

What the output folder already holds is not repeated.
"""

from pathlib import Path

from benchmarks.measurements.race import models, plan, report, steps, times
from benchmarks.measurements.race.diloco import diloco_class
from benchmarks.measurements.race.results import Results
from horovod_dpsgd.terminal.command_line import OneLineParser, count, exit_on_user_error

PROGRAM = "python -m benchmarks.measurements.race"


@exit_on_user_error(PROGRAM)
def main() -> None:
    parser = OneLineParser(PROGRAM, description=__doc__)
    add = parser.add_argument
    add("phase", nargs="?", choices=["all", "steps", "times", "report"], default="all", help="default: %(default)s")
    add("--data-dir", type=Path, metavar="FOLDER", help="with the folders cifar10-jpeg and novels")
    add("--output", type=Path, default=Path("runs/race"), metavar="FOLDER", help="default: %(default)s")
    add("--prepared", type=Path, default=Path("runs/race"), metavar="FOLDER", help="for models (default: %(default)s)")
    add("--models", nargs="+", choices=models.MODELS, default=list(models.MODELS), help="default: all")
    add("--methods", nargs="+", choices=plan.NAMES, default=list(plan.NAMES), help="default: all")
    add("--device", choices=["cpu", "cuda"], default="cpu", help="of the phase steps (default: %(default)s)")
    add("--minutes", type=count, default=120, metavar="N", help="after which the phase times stops (default: 120)")
    args = parser.parse_args()

    entries = [entry for entry in plan.ENTRIES if entry.method in args.methods]
    if args.phase != "report":
        if "diloco" in args.methods:
            diloco_class()  # now, and not after the other methods have run
        for model in args.models:
            models.prepare(model, args.data_dir, args.prepared)
    if args.phase in ("all", "steps"):
        for model in args.models:
            steps.count_all(model, entries, args.output, args.prepared, args.device)
    if args.phase in ("all", "times"):
        times.time_all(args.models, args.methods, args.output, args.prepared, args.minutes)
    print(report.write({model.title: Results(args.output, name) for name, model in models.MODELS.items()}, args.output))


if __name__ == "__main__":
    main()
