"""Start an experiment's training runs and measurements one after the other. Those that have a result are skipped."""

from __future__ import annotations

import itertools
import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.measurements.two_hosts import netns
from benchmarks.paper import keeping
from benchmarks.paper.points import Points
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.report import archive, runs
from horovod_dpsgd.report.runs import Run
from horovod_dpsgd.system.launching import environment
from horovod_dpsgd.system.processes import end_with_parent
from horovod_dpsgd.terminal.command_line import BAD_INPUT
from horovod_dpsgd.training.config.command_recipe import recipe_of
from horovod_dpsgd.training.config.recipe import shaping
from horovod_dpsgd.training.startup.cli import INTERRUPTED_STATUS
from horovod_dpsgd.training.storage.checkpoints.manifest import folders
from horovod_dpsgd.training.storage.run_log import METRICS, RESULT

REPOSITORY = Path(__file__).resolve().parents[2]
UNCOMPARED = runs.UNCOMPARED - {"seed"}  # keys in which a finished run may differ from the command
SEVERAL = Path(__file__).resolve().parent / "several.py"


@dataclass(frozen=True)
class Workspace:
    """Where and how jobs run.

    Attributes:
        folder: The parent of the run folders.
        launcher: The command before `python`, with {np} for the number of learners.
        more: Extra arguments for all runs, such as --data-dir.
        together: How many runs share one launch.
        keep: A folder or archive for the files that reports need, without checkpoints. Runs in it are not repeated.
    """

    folder: Path
    launcher: tuple[str, ...]
    more: tuple[str, ...] = ()
    keep: Path | None = None
    together: int = 1


@dataclass(frozen=True)
class JobResults:
    """The results of jobs: training runs, and measurements."""

    runs: Sequence[Run]
    measured: Sequence[Points] = ()


@dataclass(frozen=True)
class Job:
    """One training run: `learners` x `python script arguments --output folder`.

    Attributes:
        hosts: If more than 1, they are emulated, with the bandwidth `link` in the notation of `tc`.
        files: The files in its folder that reports need. They are copied in order, so the last one marks a complete
            copy.
        ended: The file in its folder that exists once the job has ended, and not before.
        inputs: The runs whose checkpoints the job reads.
    """

    name: str
    script: str
    learners: int
    arguments: tuple[str, ...]
    hosts: int = 1
    link: str = ""
    files: tuple[str, ...] = (METRICS, RESULT)
    ended: str = RESULT
    inputs: tuple[Job, ...] = ()

    def interpreter(self, workspace: Workspace) -> list[str]:
        """Return the part of the command before the script."""
        if self.hosts == 1:
            argv = [word.replace("{np}", str(self.learners)) for word in workspace.launcher]
        else:
            argv = netns.mpirun(self.learners, self.link, self.hosts)
        return [*argv, sys.executable]

    def skip_reason(self, workspace: Workspace) -> str | None:
        """Return why the job cannot run on this machine or with its inputs; None if it can."""
        return netns.why_not() if self.hosts > 1 else None

    def argv(self, workspace: Workspace) -> list[str]:
        """Return the script's arguments."""
        return [*self.arguments, *workspace.more, "--output", str(workspace.folder / self.name)]

    def resume_argv(self, workspace: Workspace) -> list[str]:
        """Return the arguments that start the job, or resume it if it was interrupted. Divergence is a result here."""
        return ["--set=allow_divergence=true", *self.argv(workspace), "--resume", "auto"]

    def found(self, workspace: Workspace) -> Path | None:
        """Return the folder with the files that reports need, or None if the job has no result."""
        folder = workspace.folder / self.name
        if (folder / self.files[-1]).exists():
            return folder
        kept = workspace.keep / self.name if workspace.keep else None
        return kept if kept and archive.has(kept / self.files[-1]) else None

    def has_checkpoint(self, workspace: Workspace) -> bool:
        return bool(folders(workspace.folder / self.name / "checkpoints"))

    def load(self, folder: Path, workspace: Workspace) -> Run | Points:
        """Read the result. Raises UserError if it was made with other settings."""
        run = runs.load(folder)
        check_same_settings(run, self.script, self.learners, self.argv(workspace))
        return run


def without_seed(run: Run) -> str:
    """Return the name of the run's folder without its seed."""
    return re.sub(r"-seed\d+$", "", run.folder.name)


def check_same_settings(run: Run, script: str, learners: int, argv: Sequence[str]) -> None:
    """Raise UserError if a finished run has different settings than this command would use."""
    recipe = recipe_of(argv, (REPOSITORY / script).parent / "recipes")
    recipe.fit_batch(learners)
    # a recipe names a topology even where the algorithm has none
    free = UNCOMPARED if run.result["topology"] else UNCOMPARED | {"topology"}
    if recipe.freeze_batch_norm == "auto":
        free = free | {"freeze_batch_norm"}
    if run.config["auto_accumulate"] and recipe.auto_accumulate:
        free = free | {"accumulate"}
    settings = shaping(recipe.model_dump(mode="json"), free) | {"learners": learners}
    made = shaping(run.config, free) | {"learners": run.ranks}
    changed = [key for key in settings if settings[key] != made[key]]
    if changed:
        differences = ", ".join(f"{key} {made[key]!r}, now {settings[key]!r}" for key in changed)
        raise UserError(
            f"the run in {run.folder} was made with {differences}: give the same arguments for runs (after --), name "
            "other folders, or remove it"
        )


def check_same_data(loaded: Iterable[Run]) -> None:
    """Raise UserError where runs that differ in the seed alone were trained on different data."""
    first: dict[str, Run] = {}
    for run in loaded:
        one = first.setdefault(without_seed(run), run)
        if one.result["data"] != run.result["data"]:
            raise UserError(
                f"{one.folder} was trained on {one.result['data']}, and {run.folder} on {run.result['data']}: remove "
                "one, or name other folders"
            )


def print_all(jobs: list[Job], workspace: Workspace) -> None:
    for job in jobs:
        print(shlex.join([*job.interpreter(workspace), str(REPOSITORY / job.script), *job.argv(workspace)]))


def run_all(jobs: list[Job], workspace: Workspace) -> JobResults:
    """Run the jobs that have no result yet, and return all results.

    Runs are repeated, with their measurements, if a job needs their checkpoints and these are missing. If a job fails,
    those that need it are left out, and the program ends after the others. Raises UserError if a result was made with
    other settings.
    """
    _load_all(jobs, workspace)  # complain of unusable results before spending hours on others
    missing = [job for job in jobs if any(run.found(workspace) is None for run in (job, *job.inputs))]
    print(f"{len(jobs)} runs, of which {len(jobs) - len(missing)} have a result", flush=True)
    lost = {run for job in missing for run in job.inputs if not run.has_checkpoint(workspace)}
    to_do = [job for job in jobs if job in missing or lost & {job, *job.inputs}]
    failed: list[Job] = []
    by_launch = itertools.groupby(to_do, lambda job: (job.script, job.interpreter(workspace)))
    for (script, interpreter), similar in by_launch:
        group = [job for job in similar if not set(failed) & set(job.inputs) and not _is_skipped(job, workspace)]
        while group:
            broken = _run(group[: workspace.together], interpreter, script, workspace)
            failed += [broken] if broken else []
            group = group[group.index(broken) + 1 if broken else workspace.together :]
    _keep([job for job in jobs if job.found(workspace) is not None], workspace)
    if failed:
        names = ", ".join(job.name for job in failed)
        sys.exit(f"failed, see above: {names} (repeat the command to retry, or report without them: --report-only)")
    return _load_all(jobs, workspace)


def _is_skipped(job: Job, workspace: Workspace) -> bool:
    reason = job.skip_reason(workspace)
    if reason:
        print(f"{job.name}: left out, {reason}", flush=True)
    return reason is not None


def load_existing(jobs: list[Job], workspace: Workspace) -> JobResults:
    """Return the results that exist, and run nothing. Raises UserError if one was made with other settings."""
    loaded = _load_all(jobs, workspace)
    print(f"{len(jobs)} runs, of which {len(loaded.runs) + len(loaded.measured)} have a result", flush=True)
    return loaded


def _load_all(jobs: Iterable[Job], workspace: Workspace) -> JobResults:
    loaded = [job.load(folder, workspace) for job in jobs if (folder := job.found(workspace)) is not None]
    runs = [result for result in loaded if isinstance(result, Run)]
    check_same_data(runs)
    return JobResults(runs, [result for result in loaded if isinstance(result, Points)])


def _run(jobs: list[Job], interpreter: list[str], script: str, workspace: Workspace) -> Job | None:
    """Run jobs in one launch. Return the one that failed, after which none has run, or None.

    Ends the program after bad input, which other jobs would have too, and after an interruption by the user.
    """
    argv = [job.resume_argv(workspace) for job in jobs]
    if len(jobs) == 1:
        command = [*interpreter, str(REPOSITORY / script), *argv[0]]
    else:
        workspace.folder.mkdir(parents=True, exist_ok=True)
        file = workspace.folder / f"together-{os.getpid()}.jsonl"
        file.write_text("".join(json.dumps(arguments) + "\n" for arguments in argv))
        command = [*interpreter, str(SEVERAL), str(REPOSITORY / script), str(file)]
    for job in jobs:  # a file of an earlier launch must not count for this one
        (workspace.folder / job.name / job.ended).unlink(missing_ok=True)
    names = ", ".join(job.name for job in jobs)
    print(f"{names}: {shlex.join(command)}", flush=True)
    status = subprocess.run(command, env=environment(), preexec_fn=end_with_parent, check=False).returncode
    if status in (BAD_INPUT, INTERRUPTED_STATUS):
        sys.exit(f"{names} ended with status {status}; the reason is above")
    done = [job for job in jobs if not status or (workspace.folder / job.name / job.ended).exists()]
    _keep(done, workspace, overwrite=True)
    return next((job for job in jobs if job not in done), jobs[-1]) if status else None


def _keep(jobs: Iterable[Job], workspace: Workspace, overwrite: bool = False) -> None:
    """Copy the files that reports need to `workspace.keep`.

    Args:
        overwrite: Also replace existing copies.
    """
    if workspace.keep is None:
        return
    missing = [job for job in jobs if overwrite or not archive.has(workspace.keep / job.name / job.files[-1])]
    names = [f"{job.name}/{file}" for job in missing for file in job.files]  # in order: see `Job.files`
    keeping.put(workspace.keep, {name: workspace.folder / name for name in names})
