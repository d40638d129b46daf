"""The command line that all `benchmarks/*/train.py` share."""

import argparse
import logging
import os
import secrets
import sys
import time
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, cast

from horovod_dpsgd import init
from horovod_dpsgd.errors import DataError, ModelError, RecipeError, UserError
from horovod_dpsgd.job import hardware
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.job.elastic.learners import ElasticLearners
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.shutdown import refuse
from horovod_dpsgd.job.signals import Requests
from horovod_dpsgd.system.processes import environment_local_rank, is_elastic
from horovod_dpsgd.terminal.command_line import exit_on_user_error, give_up
from horovod_dpsgd.terminal.installed import explaining_broken_imports
from horovod_dpsgd.terminal.progress import bar, say
from horovod_dpsgd.training import checkpoint, device, job_recipe, messages, model_folder, run_folder
from horovod_dpsgd.training.arguments import parser
from horovod_dpsgd.training.command_recipe import read_recipe
from horovod_dpsgd.training.consistency import check_consistency
from horovod_dpsgd.training.coordinators.elastic import check_recipe
from horovod_dpsgd.training.from_recipe import members
from horovod_dpsgd.training.loop import Trainer
from horovod_dpsgd.training.recipe import Recipe
from horovod_dpsgd.training.run_log import CONFIG
from horovod_dpsgd.training.task import Task

TaskFactory = Callable[[Recipe, bool], Task]  # arguments: the recipe, and whether it may download missing data
INTERRUPTED_STATUS = 143  # 128 + SIGTERM, as shells report it
SHARED_FOLDER_TIMEOUT = 10.0


def main(description: str, tasks: Mapping[str, TaskFactory], recipe_folder: Path, default_recipe: str) -> None:
    """Run a training script: parse the command line, read the recipe, train, and write the run folder.

    On bad input all ranks exit with status 2 before training starts, and one of them prints the reason.

    Args:
        description: The text that `--help` begins with.
        tasks: For each `task` name of the recipes, a callable that creates the `Task`. It receives the `Recipe`, and
            whether this learner may download missing data, which one learner of each node does first.
        recipe_folder: The folder in which `--recipe NAME` finds `NAME.yaml`.
        default_recipe: The recipe to use without `--recipe`.
    """
    handler = logging.StreamHandler()
    handler.addFilter(_should_log)
    logging.basicConfig(format="%(message)s", level=logging.INFO, handlers=[handler])
    # All processes find these errors. One per host prints them, because hosts may differ
    reporting_errors = partial(exit_on_user_error, speaks=environment_local_rank() == 0)
    with reporting_errors():
        args = parser(description, default_recipe, recipe_folder, tasks).parse_args()

    @reporting_errors()
    def checked_recipe(of_job: str = "") -> Recipe:
        recipe = read_recipe(args, recipe_folder, default_recipe, of_job=of_job)
        if recipe.task not in tasks:
            raise RecipeError(f"unknown task {recipe.task!r}: choose one of {', '.join(tasks)}")
        if is_elastic():
            check_recipe(recipe)
        return recipe

    if is_elastic():
        lacks_recipe = args.resume and args.output and not os.path.exists(args.output / CONFIG)
        own = None if lacks_recipe else checked_recipe()
        leader = cast(ElasticLearners, init()).leader
        recipe = job_recipe.adopt(leader, own or checked_recipe(job_recipe.share(leader, None)))
        return _train_elastically(args, recipe, tasks[recipe.task])

    recipe = checked_recipe()
    with reporting_errors():
        learners = replace(connect(), stall_timeout=recipe.stall_timeout)
        recipe.check_launcher(learners.group.uses_mpi)
    hardware.use_threads(learners)
    requests = Requests()
    with requests.listening():
        with _preparing(learners):
            trainer = _prepare_fixed(args, recipe, tasks[recipe.task], learners, requests)
        if trainer:
            _report(trainer, trainer.train())


@contextmanager
def _preparing(ranks: Learners) -> Iterator[None]:
    """Show that the block is at work. End the job if it raises a UserError, which all these ranks must do alike."""
    try:
        with ranks.whereabouts.starting(), bar("preparing", unit="") if ranks.rank == 0 else nullcontext():
            yield
    except UserError as error:
        refuse(ranks, error)


def _report(trainer: Trainer, result: dict[str, Any] | None) -> None:
    """Close the trainer, and print how its run has ended. Exits if it was interrupted."""
    trainer.close()
    if result is None:
        learners = trainer.state.learners
        if learners.local_rank == learners.fixed_group.rank == 0:  # a host may leave an elastic job by itself
            print(messages.interruption(trainer.state, trainer.outcome()), flush=True)
        sys.exit(INTERRUPTED_STATUS)
    if trainer.coordinator.is_first:
        print(messages.summary(trainer.task, result), flush=True)


def _train_elastically(args: argparse.Namespace, recipe: Recipe, make: TaskFactory) -> None:
    """Train as one learner of an elastic job. It prepares by itself, since the others may be training already."""
    learners = cast(ElasticLearners, replace(init(), stall_timeout=recipe.stall_timeout))
    ranks, job = learners.fixed_group.patient(), learners.leader.options.job
    # All learners must choose the same name, at any time
    folder = args.output or Path("runs", f"{recipe.task}-{recipe.algo}-{zlib.crc32((job + recipe.text()).encode()):x}")

    def make_in_turn(recipe: Recipe) -> Task:
        """Any learner may have to download or cache the data, so those of a host take turns."""
        with run_folder.writing(folder, f"data-{ranks.group.host}") if ranks.rank == 0 else nullcontext():
            return make_task(recipe, make, ranks)

    with _preparing(ranks):
        recipe.check_learners(learners.size, resumed=bool(args.resume) and os.path.exists(folder / CONFIG))
        ranks.by_first(partial(_claim_for_job, folder, bool(args.resume), job))
        recipe, task = device.choose(recipe, learners, make_in_turn)
        if run_folder.has_checkpoint(folder):
            with run_folder.writing(folder):
                run_folder.resume_task(folder, task)
        trainer = Trainer(recipe, task, learners, folder)
        job_recipe.share(learners.leader, recipe)  # now with its device
    try:
        result = trainer.train()
    except (DataError, ModelError, RecipeError) as error:  # after other errors a replacement may succeed
        give_up(error)
    _report(trainer, result)


def _claim_for_job(folder: Path, resume: bool, job: str) -> None:
    try:
        with run_folder.writing(folder):
            run_folder.claim(folder, resume, job)
    except OSError as error:
        raise RecipeError(f"cannot write to {folder}: {error.strerror}") from error


def _prepare_fixed(
    args: argparse.Namespace, recipe: Recipe, make: TaskFactory, learners: Learners, requests: Requests
) -> Trainer | None:
    """Return the trainer of a fixed group. If the run has already ended, print that and return None. Collective."""
    check_consistency(learners, recipe)
    members(recipe, learners.node_of)  # which raises before a folder is made
    folder, marker = learners.by_first(partial(_open_folder, recipe, learners.size, args.output, bool(args.resume)))
    _check_shared(marker, learners)
    manifest = checkpoint.newest(folder / "checkpoints", say, learners) if args.resume else None
    if manifest and manifest.learners != learners.size and not args.resume_average:
        raise RecipeError(
            f"{manifest.folder} was saved by {manifest.learners} learners, but this job has {learners.size}: "
            "--resume-average starts them from the mean"
        )
    recipe, task = device.choose(recipe, learners, partial(make_task, make=make, learners=learners))
    if manifest:
        learners.all_or_none(partial(run_folder.resume_task, folder, task), "resuming")
    check_consistency(learners, recipe)  # now with the modules that the task has imported
    if args.resume and _has_ended(folder, recipe, task, manifest, learners):
        if manifest and manifest.data and task.continues(manifest.data):  # runs of earlier versions lack these files
            learners.patient().by_first(partial(model_folder.prepare, folder, task))
        return None
    trainer = Trainer(recipe, task, learners, folder, manifest, requests)
    learners.patient().by_first(partial(model_folder.prepare, folder, task, trainer.model))
    return trainer


def _should_log(record: logging.LogRecord) -> bool:
    """Of other installed libraries only warnings are shown: the hub's client, for one, logs every HTTP request."""
    installed = not {"site-packages", "dist-packages"}.isdisjoint(Path(record.pathname).parts)
    return record.levelno >= logging.WARNING or not installed or record.name.startswith(("horovod_dpsgd", "benchmarks"))


def _has_ended(folder: Path, recipe: Recipe, task: Task, newest: checkpoint.Manifest | None, ranks: Learners) -> bool:
    """Return whether nothing is left to do for the run in `folder`, and if so print that. Collective."""
    total = recipe.total_steps(task.samples)
    steps = ranks.by_first(partial(_ended_after, folder, total, newest, recipe.checkpoint_at_end))
    if steps is not None and ranks.rank == 0:
        advice = "--max-steps or --epochs trains longer, unless it has diverged"
        if recipe.has_fixed_length:
            advice = "its schedule cannot be extended, but --init-from starts a new one"
        print(f"{folder}: the run has already ended, after {steps} steps ({advice})")
    return steps is not None


def _ended_after(folder: Path, total: int, newest: checkpoint.Manifest | None, saves_at_end: bool) -> int | None:
    """Return after how many steps the run in `folder` has ended, or None if something is left to do.

    A run that diverged may have no checkpoint. A damaged result, or a last checkpoint that was lost, is made anew.
    """
    if not (result := run_folder.read_result(folder)):
        return None
    steps: int = result["steps"]
    done = (newest.step if newest else 0) if saves_at_end else steps
    return steps if done >= total or result["ended"] == "diverged" else None


def _open_folder(recipe: Recipe, size: int, output: Path | None, resume: bool) -> tuple[Path, Path]:
    """Make the run folder if needed, and lock it. Return it, and a new file in it for `_check_shared`."""
    recipe.check_learners(size, resumed=resume and os.path.exists(f"{output}/{CONFIG}"))
    folder = output or Path("runs") / f"{recipe.task}-{recipe.algo}-{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}"
    marker = folder / f".seen-by-all-{secrets.token_hex(8)}"
    try:
        run_folder.claim(folder, resume)
        marker.touch()
    except OSError as error:
        raise RecipeError(f"cannot write to {folder}: {error.strerror}") from error
    return folder, marker


def _check_shared(marker: Path, learners: Learners) -> None:
    """Raise RecipeError, on all learners, unless all see this new file, and remove it. Collective."""
    seen = learners.gather(_appears(marker))
    if learners.rank == 0:
        marker.unlink()
    if not all(seen):
        host = learners.hosts[seen.index(False)]
        raise RecipeError(f"{host} does not see {marker.parent}: --output must be on a shared file system")


def _appears(path: Path) -> bool:
    """Return whether the path exists, or appears while a network file system's cache may be out of date."""
    end = time.monotonic() + SHARED_FOLDER_TIMEOUT
    while not path.exists():
        if time.monotonic() > end:
            return False
        with suppress(OSError):
            os.listdir(path.parent)  # refreshes the cache
        time.sleep(0.1)
    return True


def make_task(recipe: Recipe, make: TaskFactory, learners: Learners) -> Task:
    """Make the task, with the same data on all learners.

    One learner of each node may fetch data, then the others read.
    """
    make = explaining_broken_imports()(make)
    prepare = partial(learners.patient().all_or_none, what="preparing the data")  # fetching may take long
    fetched = prepare(lambda: make(recipe, True) if learners.local_rank == 0 else None)
    task = prepare(lambda: make(recipe, False) if fetched is None else fetched)
    assert isinstance(task, Task)
    everyone = learners.gather((task.samples, task.data, zlib.crc32(ascii(task.class_names).encode())))
    for rank, other in enumerate(everyone):
        if other[:2] == everyone[0][:2] and other != everyone[0]:
            raise DataError(f"learner {rank} on {learners.hosts[rank]} has other class names than learner 0")
        if other != everyone[0]:
            raise DataError(f"learner 0 has {everyone[0][1]}, learner {rank} on {learners.hosts[rank]} has {other[1]}")
    recipe.total_steps(task.samples)
    return task
