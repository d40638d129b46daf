"""Reproduce a table or figure of the paper.

    python benchmarks/reproduce.py list
    python benchmarks/reproduce.py figure-2              # five seeds
    python benchmarks/reproduce.py figure-2 --demo       # one seed, the tuned noise only: minutes
    python benchmarks/reproduce.py table-3 --data-dir DIR                   # on two cores: four hours of training
    python benchmarks/reproduce.py table-3 --scale paper --data-dir DIR --dry-run       # only print the commands

Finished runs are not repeated, so an interrupted command can be repeated. Some experiments share runs.

At the paper's scale runs need 16 GPUs. To choose the launcher, and to pass arguments to all runs:

    ... --launcher 'mpirun -np {np} --hostfile hostfiles/two-hosts.txt' -- --device cuda --amp
"""

import argparse
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.measurements.harness import mpi
from benchmarks.paper import launch
from benchmarks.paper.catalogue import EXPERIMENTS, listing
from benchmarks.paper.experiment import Experiment
from benchmarks.paper.launch import REPOSITORY
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.report.runs import Run
from horovod_dpsgd.terminal.command_line import OneLineParser, count, exit_on_user_error, split_arguments

SEEDS = 5  # unless --seeds says otherwise
WITHOUT_DATA_DIR = ("mnist", "mnist-deep", "wikitext103")  # recipes whose data are fetched
SOFTWARE = {"python": "Python", "torch": "PyTorch", "horovod": "Horovod", "mpi_library": "communication by"}


@exit_on_user_error()
def main() -> None:
    argv, more = split_arguments(sys.argv[1:])
    parser = _parser()
    arguments = parser.parse_args(argv)
    arguments.more = more
    unknown = set(arguments.names) - EXPERIMENTS.keys() - {"list"}
    if unknown:
        parser.error(f"unknown {', '.join(sorted(unknown))}; known: list, {', '.join(EXPERIMENTS)}")
    if "list" in arguments.names:
        print(listing(REPOSITORY / "results"))
        return
    for name in arguments.names:  # validate all before running the first
        _check(EXPERIMENTS[name], arguments)
    for name in arguments.names:
        _reproduce(name, EXPERIMENTS[name], arguments)


def _check(experiment: Experiment, arguments: argparse.Namespace) -> None:
    """Raise UserError for arguments that the experiment does not support."""
    if arguments.demo and not experiment.demo:
        raise UserError(f"{experiment.name} has no --demo")
    areas = [cell.net.area for cell in experiment.cells(arguments.scale) if cell.net.recipe not in WITHOUT_DATA_DIR]
    has_data = arguments.data_dir or any(word.startswith(("--data-dir", "--synthetic")) for word in arguments.more)
    if areas and not (has_data or arguments.dry_run or arguments.report_only):
        where = {"cv": "docs/data.md", "asr": "docs/acoustic-models.md", "nlp": "docs/text.md"}[areas[0]]
        raise UserError(f"{experiment.name} needs --data-dir; what it may hold: {where}")


def _reproduce(name: str, experiment: Experiment, arguments: argparse.Namespace) -> None:
    suffix = "" if arguments.scale == "cpu" else "-paper"
    folder = experiment.runs + suffix
    results = (experiment.results or experiment.runs) + suffix
    if arguments.demo:
        folder = f"{name}-demo"
        jobs = list(experiment.demo)
    else:
        jobs = experiment.jobs(arguments.scale, range(arguments.seeds or SEEDS))
    workspace = _workspace(folder, arguments)
    if arguments.dry_run:
        launch.print_all(jobs, workspace)
        return
    loaded = launch.load_existing(jobs, workspace) if arguments.report_only else launch.run_all(jobs, workspace)
    if not (loaded.runs or loaded.measured):
        raise UserError(f"no run of {name} has a result in {arguments.keep or workspace.folder}")
    output = arguments.results or (workspace.folder if arguments.demo else REPOSITORY / "results" / results)
    output.mkdir(parents=True, exist_ok=True)
    text = experiment.report(arguments.scale, loaded, output)
    print(f"\n{text}\n\nWritten to {output}")
    if arguments.demo:
        print("Seeds differ much: results/README.md has the medians and ranges of more.")
    (output / f"{name}.md").write_text(f"{text}\n\n{_provenance(loaded.runs)}\n")
    if loaded.runs:
        (output / f"{name}.csv").write_text(experiment.csv(arguments.scale, loaded.runs))


def _workspace(folder: str, arguments: argparse.Namespace) -> launch.Workspace:
    data = ("--data-dir", str(arguments.data_dir)) if arguments.data_dir else ()
    launcher = () if arguments.report_only else _launcher(arguments.launcher)
    return launch.Workspace(
        arguments.runs / folder, launcher, (*data, *arguments.more), arguments.keep, arguments.together
    )


def _launcher(command: str | None) -> tuple[str, ...]:
    """Split the --launcher command into arguments. Raises UserError for an unclosed quote."""
    if command is None:
        return tuple(mpi.mpirun("{np}"))
    try:
        return tuple(shlex.split(command))
    except ValueError as error:
        raise UserError(f"--launcher {command}: {error}") from error


def _parser() -> argparse.ArgumentParser:
    parser = OneLineParser(description=__doc__)
    parser.add_argument("names", nargs="+", metavar="NAME", help="list, or one or more of: " + ", ".join(EXPERIMENTS))
    parser.add_argument("--scale", choices=["cpu", "paper"], default="cpu", help="default: cpu")
    parser.add_argument("--seeds", type=count, metavar="N", help=f"use seeds 0 to N-1 (default: {SEEDS})")
    parser.add_argument("--demo", action="store_true", help="few seeds, as a demonstration")
    parser.add_argument("--dry-run", action="store_true", help="print the commands and stop")
    parser.add_argument(
        "--report-only", action="store_true", help="only write tables and figures from the existing runs"
    )
    parser.add_argument("--data-dir", type=Path, metavar="DIR", help="the data folder of all runs")
    parser.add_argument("--launcher", metavar="COMMAND", help="starts {np} learners (default: mpirun on this machine)")
    parser.add_argument("--runs", type=Path, default=Path("runs"), metavar="DIR", help="where the run folders go")
    parser.add_argument(
        "--together", type=count, default=1, metavar="N", help="N runs in one launch, for short ones (default: 1)"
    )
    parser.add_argument(
        "--keep", type=Path, metavar="DIR", help="copy results and curves there; skip runs that it already has"
    )
    parser.add_argument(
        "--results", type=Path, metavar="DIR", help="where tables and figures go (default: below results/)"
    )
    return parser


def _provenance(runs: Sequence[Run]) -> str:
    """Return the command and, if there are runs, their data, commits, machines and versions.

    --report-only is removed from the command, so that repeating it also trains the missing runs.
    """
    argv = [word for word in sys.argv[1:] if word != "--report-only"]
    command = f"Command: `{shlex.join(['python', 'benchmarks/reproduce.py', *argv])}`"
    if not runs:
        return command
    data = sorted({run.result["data"] for run in runs})
    commits = sorted({commit for run in runs for commit in str(run.result["git"]).split(" then ")})
    versions = [f"{name} {_either(run.result['versions'].get(key) for run in runs)}" for key, name in SOFTWARE.items()]
    machines = _either(run.result.get("machine") for run in runs)
    return (
        f"{command}\nData: {'; '.join(data)}. Commits: {', '.join(map(_commit, commits))}.\n"
        f"{', '.join(versions)}. Machine: {machines}."
    )


def _either(values: Iterable[str | None]) -> str:
    return " or ".join(sorted({value or "not recorded" for value in values}))


def _commit(revision: str) -> str:
    """Return a commit, with a note if checking it out would not give the code that ran."""
    commit = revision.removesuffix("-dirty")
    command = ["git", "-C", str(REPOSITORY), "merge-base", "--is-ancestor", commit, "HEAD"]
    if shutil.which("git") and subprocess.run(command, capture_output=True, check=False).returncode:
        return f"{revision} (not in this history)"
    return commit if commit == revision else f"{commit} with uncommitted changes"


if __name__ == "__main__":
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # exit quietly when piped into `head`
    main()
