"""Compare the predictions of `horovod_dpsgd.headroom` with full runs, on recipes that it was not tuned on.

    python -m benchmarks.measurements.headroom_check mnist=DIR cifar10-cpu=DIR cifar10-cpu-bn=DIR \\
        [speech-cpu=DIR] [novels-cpu=DIR]

For each recipe the probe is run first. Full runs of both algorithms follow, with the recipe's own length and decay, at
every learning rate that the probe calls a limit, and at the next lower one for reference. It is a hit if all full runs
are stable where the probe says stable, or none where it says that all fail (both by headroom/judgement.py). This takes
hours on a few cores. Existing runs are not repeated.
"""

import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks.measurements.harness.mpi import mpirun
from benchmarks.paper.launch import REPOSITORY, Job, Workspace, run_all
from horovod_dpsgd.headroom import answer
from horovod_dpsgd.headroom.jobs import ALGORITHMS, SearchOptions
from horovod_dpsgd.headroom.judgement import is_stable, of_recipe
from horovod_dpsgd.headroom.recipes import RecipeRuns
from horovod_dpsgd.headroom.search import Boundary, Search
from horovod_dpsgd.report import table
from horovod_dpsgd.report.runs import Run
from horovod_dpsgd.terminal.command_line import OneLineParser, count, exit_on_user_error

HEADER = ["recipe", "lr", "algorithm", "probe", "full runs stable", "held-out error %", ""]

CV = "benchmarks/cv/train.py"
JOBS = (
    Job("mnist", CV, 5, ("--recipe", "mnist")),
    Job("cifar10-cpu", CV, 16, ("--recipe", "cifar10-cpu")),
    Job("cifar10-cpu-bn", CV, 16, ("--recipe", "cifar10-cpu", "--set", "model_options.batch_norm=true")),
    Job("speech-cpu", "benchmarks/asr/train.py", 16, ("--recipe", "speech-cpu")),
    Job("novels-cpu", "benchmarks/nlp/train.py", 16, ("--recipe", "novels-cpu")),
)
CASES = {job.name: job for job in JOBS}


def check(name: str, data_dir: str, folder: Path, seeds: int) -> list[list[str]]:
    """Run the probe and the full runs of a recipe, and return its rows of the table."""
    case = CASES[name]
    data = ("--data-dir", data_dir)
    launcher = mpirun("{np}")
    started = shlex.join(launcher).replace("{np}", str(case.learners))
    script = str(REPOSITORY / case.script)
    probe = RecipeRuns(SearchOptions(script, (*case.arguments, *data), started, folder / f"{name}-probe", seeds=seeds))
    search = Search(probe)
    answer.give(search)
    limits = sorted({rung for b in search.boundaries.values() for rung in (b.stable, b.fails) if rung is not None})
    place = Workspace(folder / f"{name}-full", tuple(launcher), data, together=seeds)
    reference = [rung - 1 for rung in limits[:1] if rung - 1 in probe.ladder]
    rows = []
    for algo in ALGORITHMS:
        full = {rung: run_all(_full_runs(case, probe, algo, rung), place).runs for rung in reference + limits}
        outcomes = {rung: dict(enumerate(map(of_recipe, runs))) for rung, runs in full.items()}
        for rung in limits:
            predicted = _predicted(search.boundaries[algo], rung)
            runs = full[rung]
            stable = sum(is_stable(run, rung, outcomes) for run in outcomes[rung].values())
            rows.append([name, f"{probe.values[rung]:g}", algo.upper(), predicted, *_outcome(predicted, stable, runs)])
    return rows


def _full_runs(case: Job, probe: RecipeRuns, algo: str, rung: int) -> list[Job]:
    argv = (*case.arguments, "--algo", algo, *probe.ladder[rung].argv, "--checkpoint-every", "0")
    return [
        Job(probe.name(algo, rung, seed), case.script, case.learners, (*argv, "--seed", str(seed)))
        for seed in probe.seeds
    ]


def _predicted(boundary: Boundary, rung: int) -> str:
    """Return the probe's verdict on a learning rate; beyond the rates tried, that of the nearest limit."""
    if boundary.stable is not None and rung <= boundary.stable:
        return "stable"
    return "fails" if boundary.fails is not None and rung >= boundary.fails else "seeds disagree"


def _outcome(predicted: str, stable: int, runs: Sequence[Run]) -> list[str]:
    wanted = {"stable": len(runs), "fails": 0}.get(predicted)
    if wanted is None:
        verdict = "-"
    elif stable == wanted:
        verdict = "hit"
    else:
        verdict = "miss"
    return [f"{stable} of {len(runs)}", table.median_and_range([run.error_percent for run in runs]), verdict]


def main() -> None:
    p = OneLineParser("python -m benchmarks.measurements.headroom_check", description=__doc__)
    p.add_argument("cases", nargs="+", metavar="RECIPE=DIR", help=f"{', '.join(CASES)}, and the folder of its data")
    p.add_argument("--seeds", type=count, default=3, metavar="N", help="default: 3")
    p.add_argument("--runs", type=Path, default=Path("runs/headroom-check"), metavar="DIR", help="for run folders")
    p.add_argument("--results", type=Path, default=REPOSITORY / "results/headroom", metavar="DIR")
    args = p.parse_args()
    cases = dict(case.partition("=")[::2] for case in args.cases)
    wrong = [name for name, folder in cases.items() if name not in CASES or not folder]
    if wrong:
        p.error(f"{', '.join(wrong)}: write RECIPE=DIR, with a recipe among {', '.join(CASES)}")
    with exit_on_user_error(p.prog):
        rows = [row for name, folder in cases.items() for row in check(name, folder, args.runs, args.seeds)]
    hits, misses = (sum(row[-1] == word for row in rows) for word in ("hit", "miss"))
    command = shlex.join(["python", "-m", "benchmarks.measurements.headroom_check", *sys.argv[1:]])
    text = f"{table.markdown(HEADER, rows)}\n\n{hits} hits, {misses} misses.\n\nCommand: `{command}`\n"
    args.results.mkdir(parents=True, exist_ok=True)
    (args.results / "headroom.md").write_text(text)
    print(text)


if __name__ == "__main__":
    main()
