"""The command line that all `benchmarks/*/train.py` share."""

import argparse
import logging
import math
import os
import secrets
import sys
import time
import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, cast

from horovod_dpsgd import init
from horovod_dpsgd.algorithms import ALGORITHMS, taking
from horovod_dpsgd.errors import DataError, ModelError, RecipeError, UserError
from horovod_dpsgd.job import hardware
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.job.elastic.learners import ElasticLearners
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.shutdown import refuse
from horovod_dpsgd.job.signals import Requests
from horovod_dpsgd.system.processes import environment_local_rank, is_elastic
from horovod_dpsgd.terminal.command_line import exit_on_user_error, give_up
from horovod_dpsgd.terminal.progress import bar, say
from horovod_dpsgd.training import checkpoint, model_folder, recipe_file, run_folder
from horovod_dpsgd.training.arguments import parser
from horovod_dpsgd.training.base_trainer import BaseTrainer
from horovod_dpsgd.training.consistency import check_consistency
from horovod_dpsgd.training.elastic_trainer import ElasticTrainer, check_recipe
from horovod_dpsgd.training.from_recipe import members
from horovod_dpsgd.training.loop import Trainer
from horovod_dpsgd.training.recipe import Recipe, check_resumable
from horovod_dpsgd.training.result import what_was_trained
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
        args = parser(description, default_recipe).parse_args()

    @reporting_errors()
    def read_recipe(of_job: str = "") -> Recipe:
        recipe = _recipe(args, recipe_folder, default_recipe, of_job=of_job)
        if recipe.task not in tasks:
            raise RecipeError(f"unknown task {recipe.task!r}: choose one of {', '.join(tasks)}")
        if is_elastic():
            check_recipe(recipe)
        return recipe

    if is_elastic():
        lacks_recipe = args.resume and args.output and not os.path.exists(args.output / CONFIG)
        own = None if lacks_recipe else read_recipe()
        of_job = _share_recipe(own)
        recipe = own or read_recipe(of_job)
        return _train_elastically(args, recipe, tasks[recipe.task])

    recipe = read_recipe()
    with reporting_errors():
        learners = replace(connect(), stall_timeout=recipe.stall_timeout)
        recipe.check_installed(learners.group.uses_mpi)
    hardware.use_threads(learners)
    hardware.use_device(learners, recipe.device)
    requests = Requests()
    with requests.listening():
        try:
            with bar("preparing", unit="") if learners.rank == 0 else nullcontext():
                trainer = _prepare(args, recipe, tasks, learners, requests)
        except UserError as error:  # the same on all learners
            refuse(learners, error)
        if trainer is None:
            return
        result = trainer.train()
        trainer.close()
    if learners.rank == 0:
        print(_interruption(trainer) if result is None else _summary(result), flush=True)
    if result is None:
        sys.exit(INTERRUPTED_STATUS)


def _share_recipe(recipe: Recipe | None) -> str:
    """Offer a recipe to learners with an empty disk, or wait for another's. Returns "" if none has any. Collective."""
    text = recipe.text() if recipe else ""
    return cast(ElasticLearners, init()).leader.call(lambda membership: membership.share_config(text))


def _train_elastically(args: argparse.Namespace, recipe: Recipe, make: TaskFactory) -> None:
    """Train as one learner of an elastic job. It prepares by itself, since the others may be training already."""
    learners = cast(ElasticLearners, replace(init(), stall_timeout=recipe.stall_timeout))
    ranks, job = learners.fixed_group.patient(), learners.leader.options.job
    hardware.use_device(learners, recipe.device)
    # All learners must choose the same name, at any time
    folder = args.output or Path("runs", f"{recipe.task}-{recipe.algo}-{zlib.crc32((job + recipe.text()).encode()):x}")
    try:
        recipe.check_learners(learners.size, resumed=bool(args.resume) and os.path.exists(folder / CONFIG))
        ranks.by_first(partial(_claim_for_job, folder, bool(args.resume), job))
        # Any learner may have to download or cache the data, so those of a host take turns
        with run_folder.writing(folder, f"data-{ranks.group.host}") if ranks.rank == 0 else nullcontext():
            task = make_task(recipe, make, ranks)
        if any(folder.glob("checkpoints/*.pt")):
            with run_folder.writing(folder):
                run_folder.resume_task(folder, task)
        trainer = ElasticTrainer(recipe, task, learners, folder)
        _share_recipe(recipe)  # that of a new run, for hosts that join it later
    except UserError as error:
        refuse(ranks, error)
    try:
        result = trainer.train()
    except (DataError, ModelError, RecipeError) as error:  # after other errors a replacement may succeed
        give_up(error)
    if result is None:
        if learners.local_rank == 0:
            print(_interruption(trainer), flush=True)
        sys.exit(INTERRUPTED_STATUS)
    if trainer.optimizer.is_first:
        print(_summary(result), flush=True)


def _claim_for_job(folder: Path, resume: bool, job: str) -> None:
    try:
        with run_folder.writing(folder):
            run_folder.claim(folder, resume, job)
    except OSError as error:
        raise RecipeError(f"cannot write to {folder}: {error.strerror}") from error


def _prepare(
    args: argparse.Namespace, recipe: Recipe, tasks: Mapping[str, TaskFactory], learners: Learners, requests: Requests
) -> Trainer | None:
    """Return the trainer. If the run has already ended, print that and return None. Collective."""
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
    task = make_task(recipe, tasks[recipe.task], learners)
    if manifest:
        learners.all_or_none(partial(run_folder.resume_task, folder, task), "resuming")
    check_consistency(learners, recipe)  # now with the modules that the task has imported
    ended_after = partial(_ended_after, folder, recipe.total_steps(task.samples), manifest, recipe.checkpoint_at_end)
    steps = learners.by_first(ended_after) if args.resume else None
    if steps is not None:
        if manifest and manifest.data and task.continues(manifest.data):  # runs of earlier versions lack these files
            learners.patient().by_first(partial(model_folder.prepare, folder, task))
        if learners.rank == 0:
            longer = "--max-steps or --epochs trains longer, unless it has diverged"
            advice = "its schedule cannot be extended" if recipe.has_fixed_length else longer
            print(f"{folder}: the run has already ended, after {steps} steps ({advice})")
        return None
    if manifest:
        _check_length_and_data(manifest, recipe, task)
    trainer = Trainer(recipe, task, learners, folder, manifest, requests)
    learners.patient().by_first(partial(model_folder.prepare, folder, task, trainer.model))
    _print_plan(trainer, manifest, args.resume)
    return trainer


def _should_log(record: logging.LogRecord) -> bool:
    """Of other installed libraries only warnings are shown: the hub's client, for one, logs every HTTP request."""
    installed = not {"site-packages", "dist-packages"}.isdisjoint(Path(record.pathname).parts)
    return record.levelno >= logging.WARNING or not installed or record.name.startswith(("horovod_dpsgd", "benchmarks"))


def _print_plan(trainer: Trainer, manifest: checkpoint.Manifest | None, resume: str | None) -> None:
    """Print what is about to be trained, and from where."""
    recipe, task, learners = trainer.recipe, trainer.task, trainer.learners
    job = f"{learners.size} learners on {learners.nodes} node(s), "
    if learners.size == 1:
        job = ""
        trainer.log.say("1 learner: nobody to average with (`mpirun -np 4` before the command starts 4)")
    trainer.log.say(f"{job}{trainer.description()}")
    if recipe.compile:
        trainer.log.say("the first step compiles the model, which may take minutes")
    if manifest:
        mean = f", from the mean of {manifest.learners} learners" if manifest.learners != learners.size else ""
        trainer.log.say(f"resuming after step {trainer.step}{mean}")
        if (before := manifest.data.get("samples", task.samples)) != task.samples:
            trainer.log.say(f"the training set now has {task.samples:,} samples instead of {before:,}")
    elif resume:
        trainer.log.say("no checkpoint found: starting at step 0")


def _check_length_and_data(manifest: checkpoint.Manifest, recipe: Recipe, task: Task) -> None:
    """Raise UserError if a run of this recipe and task cannot resume from the checkpoint."""
    steps = recipe.total_steps(manifest.data.get("samples", task.samples))
    if manifest.step > steps:
        raise RecipeError(f"{manifest.folder} is beyond the {steps} steps of this run")
    if manifest.data and not task.continues(manifest.data):
        raise DataError(f"{manifest.folder} was trained on other data: {manifest.data}, and not {task.known_by()}")


def _ended_after(folder: Path, total: int, newest: checkpoint.Manifest | None, saves_at_end: bool) -> int | None:
    """Return after how many steps the run in `folder` has ended, or None if something is left to do.

    A run that diverged may have no checkpoint. A damaged result, or a last checkpoint that was lost, is made anew.
    """
    if not (result := run_folder.read_result(folder)):
        return None
    steps: int = result["steps"]
    done = (newest.step if newest else 0) if saves_at_end else steps
    return steps if done >= total or result["ended"] == "diverged" else None


def recipe_of(argv: Sequence[str], recipe_folder: Path) -> Recipe:
    """Return the recipe of a command line with --recipe, which may be for another machine. Raises UserError."""
    return _recipe(parser("", "").parse_args(argv), recipe_folder, "", elsewhere=True)


def _recipe(
    args: argparse.Namespace, recipe_folder: Path, default: str, elsewhere: bool = False, of_job: str = ""
) -> Recipe:
    """Return the recipe of a command line; a resumed run has the one in its folder by default.

    of_job: the recipe of the other learners of an elastic job, which stands in for that file.
    """
    options = ("recipe", "output", "resume", "resume_average", "set")
    overrides = recipe_file.parse_settings(args.set)
    overrides |= {name: value for name, value in vars(args).items() if value is not None and name not in options}
    if args.resume_average and not args.resume:
        raise RecipeError("--resume-average needs --resume")
    if args.resume and args.output is None:
        raise RecipeError("--resume needs --output, the folder of the run to resume")
    nothing_there = args.resume == "auto" and not os.path.exists(args.output / CONFIG)
    if not args.resume or (nothing_there and not of_job):
        recipe = recipe_file.load(args.recipe or default, recipe_folder, overrides, elsewhere)
    else:
        begun_with = str(args.output / CONFIG)
        stored = recipe_file.load(begun_with, recipe_folder, {}, elsewhere=bool(of_job), text=of_job)
        name, text = (args.recipe, "") if args.recipe else (begun_with, of_job)
        recipe = recipe_file.load(name, recipe_folder, overrides, resumed=stored, text=text)
        if not of_job:  # else joining compares them, which lets hosts differ in their devices
            check_resumable(stored, recipe)
    if args.topology and "topology" not in ALGORITHMS[recipe.algo].takes:
        raise RecipeError(f"--topology applies to {taking('topology')}: {recipe.algo} averages over all learners")
    return recipe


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


def _interruption(trainer: BaseTrainer) -> str:
    return (
        f"interrupted by {trainer.interrupted} after step {trainer.step} of {trainer.total_steps}; "
        f"{what_was_trained(trainer.outcome())}; "
        f"resume with --output {trainer.folder} --resume"
    )


def _summary(result: dict[str, Any]) -> str:
    heldout = result["heldout"]
    end = f"{result['steps']} steps"
    if result["ended"] == "diverged" or not math.isfinite(heldout["loss"]):
        end = f"diverged at step {result['diverged_at_step']}"
    elif result["diverged"]:
        end += f", no better than guessing since step {result['diverged_at_step']} (counts as diverged)"
    return (
        f"{result['task']} {result['algo']}: {end}, held-out error {heldout['error_percent']:.2f} %, "
        f"held-out loss {heldout['loss']:.4f}, {result['samples_per_second'] or 0:.0f} samples/s; "
        f"{what_was_trained(result)}"
    )
