"""Compare runs: print a table, draw learning curves, or write a full report as one HTML page.

python -m horovod_dpsgd.report runs/mnist-ssgd-... runs/mnist-dpsgd-... --figure curves.png --html comparison.html
"""

from collections.abc import Sequence
from functools import partial
from pathlib import Path

from horovod_dpsgd.terminal.installed import end_without

end_without("train", program="python -m horovod_dpsgd.report")

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.report import archive, runs, table
from horovod_dpsgd.terminal.command_line import OneLineParser, exit_on_user_error, give_up
from horovod_dpsgd.terminal.progress import say, show
from horovod_dpsgd.training.storage.run_log import INTERRUPTED, RESULT

SLOW = 50  # runs


def main() -> None:
    p = OneLineParser("python -m horovod_dpsgd.report", description="Compare runs.")
    p.add_argument("folders", nargs="+", type=Path, metavar="RUN_DIR", help="a run, a folder of runs, or a zip of them")
    p.add_argument("--figure", type=Path, metavar="FILE.png", help="draw the learning curves (PNG and SVG)")
    p.add_argument("--html", type=Path, metavar="FILE.html", help="tables and curves on one page, in one file")
    arguments = p.parse_args()
    with exit_on_user_error(p.prog):
        loaded = runs.with_distinct_data(_load(arguments.folders))
    measures = {heading: partial(table.measure, key) for heading, key in runs.task_measures(loaded).items()}
    comparison = table.comparison(loaded, {**measures, "samples": table.samples, "step ms": table.step_milliseconds})
    resources = table.resources(loaded)
    if resources:
        comparison += f"\n\n{resources}"
    data = dict.fromkeys(f"data: {run.result['data']}" for run in loaded)
    notes = [run.note for run in loaded if run.shortfall]
    show("\n".join([comparison, "", *data, *notes]))
    try:
        _draw(loaded, arguments.figure, arguments.html)
    except OSError as error:
        give_up(f"{error.filename} cannot be written: {error.strerror}", p.prog)


def _load(folders: Sequence[Path]) -> list[runs.Run]:
    """Read the runs that have ended or were interrupted, each once, and name the other folders on stderr.

    Raises UserError if no run has ended.
    """
    loaded: list[runs.Run] = []
    copies: list[runs.Run] = []
    without = []
    for folder in {path.resolve(): path for given in folders for path in _runs_at(given)}.values():
        try:
            run = runs.load(folder, may_be_interrupted=True)
        except runs.NoRun as error:
            without.append((folder, error))
            continue
        is_copy = any(run.result == other.result for other in loaded)  # no two runs take exactly the same time
        (copies if is_copy else loaded).append(run)
    if without and not loaded:
        _, reason = without[0]
        raise reason if len(without) == 1 else UserError(f"none of {len(without)} folders holds a finished run")
    if without:
        say("skipped, without a finished run: " + " ".join(str(folder) for folder, _ in without))
    if copies:
        say("skipped, copies of other runs: " + " ".join(str(run.folder) for run in copies))
    return loaded


def _runs_at(folder: Path) -> list[Path]:
    """Return the run folder itself, or the run folders below it or in an archive."""
    names = RESULT, INTERRUPTED
    if any((folder / name).exists() for name in names):
        return [folder]
    archived = [run for name in names for run in archive.folders(folder, name)]
    return archived or sorted(path.parent for name in names for path in folder.rglob(name)) or [folder]


def _draw(loaded: list[runs.Run], figure: Path | None, html: Path | None) -> None:
    if len(loaded) > SLOW and (figure or html):
        say(f"drawing {len(loaded):,} runs, which may take a minute")
    if figure:
        from horovod_dpsgd.report import figures

        for path in figures.save(figures.learning_curves(loaded), figure):
            show(str(path))
    if html:
        from horovod_dpsgd.report import page

        html.parent.mkdir(parents=True, exist_ok=True)
        html.write_text(page.render(loaded), encoding="utf-8")
        show(str(html))


if __name__ == "__main__":
    main()
