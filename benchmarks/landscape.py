"""Measure how flat and how smooth the loss landscape is at the solutions of training runs.

    python benchmarks/landscape.py RUN_DIR... --what contour       # the loss around each solution, on a random plane
    python benchmarks/landscape.py RUN_A RUN_B --what line         # from one solution to the other
    python benchmarks/landscape.py RUN_A RUN_B --what plane        # on a plane through two of them, or three
    python benchmarks/landscape.py RUN_DIR... --what eigenvalues   # extreme eigenvalues and trace of the Hessian
    python benchmarks/landscape.py RUN_DIR... --what density       # distribution of its eigenvalues
    python benchmarks/landscape.py RUN_DIR... --what curvature     # |lambda_min / lambda_max| on that random plane
    python benchmarks/landscape.py RUN_DIR... --what smoothing     # Theorem 1, at every checkpoint of the runs

    mpirun -np 4 python benchmarks/landscape.py ...                # points divided among four learners

A solution is the mean of the learners' weights in a run's newest checkpoint. WHAT.jsonl, with a line per point, and a
figure as PNG and SVG are written to --output. Repeating a command measures only the points that are missing.
"""

import argparse
import dataclasses
import math
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.paper.landscape.picture import Options, Picture
from benchmarks.paper.landscape.solutions import open_runs
from benchmarks.paper.landscape.spectra import Density, Eigenvalues
from benchmarks.paper.landscape.surfaces import Contour, Curvature, Line, Plane
from benchmarks.paper.landscape.theorem_1 import Smoothing
from benchmarks.paper.points import measure_all
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.job import hardware
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.shutdown import refuse
from horovod_dpsgd.report import figures
from horovod_dpsgd.system.processes import environment_local_rank
from horovod_dpsgd.terminal.command_line import RaisingParser, count, exit_on_user_error

PICTURES: dict[str, type[Picture]] = {
    "contour": Contour,
    "line": Line,
    "plane": Plane,
    "curvature": Curvature,
    "eigenvalues": Eigenvalues,
    "density": Density,
    "smoothing": Smoothing,
}


def main() -> None:
    with exit_on_user_error(speaks=environment_local_rank() == 0):
        args = _parser().parse_args()
        options = _options(args)
    learners = connect()
    hardware.use_threads(learners)
    try:
        _measure_and_plot(args, options, learners)
    except UserError as error:  # the same on all learners
        refuse(learners, error)


def _measure_and_plot(args: argparse.Namespace, options: Options, learners: Learners) -> None:
    landscape = open_runs(args.folders, args.samples, args.data_dir, args.device, learners, args.batch_size)
    picture = PICTURES[args.what](landscape, options)
    output = args.output or args.folders[0] / "landscape"
    lines = output / f"{args.what}.jsonl"
    measured = measure_all(picture.points(), picture.measure, lines, picture.setup, learners, _progress)
    if learners.rank == 0:
        print(picture.table(measured))
        files = figures.save(picture.draw(measured), output / args.what)
        print("", f"On {landscape.objective.samples} training samples. Written:", lines, *files, sep="\n")


def _progress(line: str) -> None:
    if sys.stderr.isatty():
        print(f"\r\033[K{line}", end="", file=sys.stderr, flush=True)


def _options(args: argparse.Namespace) -> Options:
    """Return the options of the picture. Raises UserError for a number that is out of range."""
    for option in dataclasses.fields(Options):
        value = getattr(args, option.name)
        least = option.metadata["least"]
        if least is not None and value < least:
            raise UserError(f"--{option.name.replace('_', '-')} {value}: it must be at least {least}")
        if least is None and value is not None and not 0 < value < math.inf:
            raise UserError(f"--{option.name} {value}: it must be above 0, and finite")
    if args.what in ("contour", "curvature") and args.points % 2 == 0:
        raise UserError(f"--points {args.points}: it must be odd, so that the solution is one of them")
    return Options(**{field.name: getattr(args, field.name) for field in dataclasses.fields(Options)})


def _parser() -> RaisingParser:
    p = RaisingParser(description=__doc__)
    p.add_argument("folders", nargs="+", type=Path, metavar="RUN_DIR", help="runs of the same task and model")
    p.add_argument("--what", required=True, choices=list(PICTURES))
    p.add_argument("--output", type=Path, metavar="DIR", help="default: landscape/ in the first run's folder")
    p.add_argument("--samples", type=count, default=2000, metavar="N", help="training samples, at most (default: 2000)")
    for option in dataclasses.fields(Options):
        kind, metavar = (float, "X") if option.metadata["least"] is None else (int, "N")
        means = f"{option.metadata['means']} (default: %(default)s)"
        p.add_argument(
            "--" + option.name.replace("_", "-"), type=kind, default=option.default, metavar=metavar, help=means
        )
    p.add_argument("--batch-size", type=count, metavar="N", help="larger is faster on a GPU (default: a learner's)")
    p.add_argument("--data-dir", type=Path, metavar="DIR")
    p.add_argument("--device", choices=["cpu", "cuda"], help="default: that of the run")
    return p


if __name__ == "__main__":
    main()
