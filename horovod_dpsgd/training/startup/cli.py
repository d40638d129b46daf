"""Run a training program from its command line. Every `benchmarks/*/train.py` calls `main`."""

import logging
import os
import socket
import sys
from argparse import Namespace
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NoReturn, cast

from horovod_dpsgd import init
from horovod_dpsgd.errors import DataError, ModelError, RecipeError, UserError
from horovod_dpsgd.job import hardware
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.job.elastic.learners import ElasticLearners
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.shutdown import refuse
from horovod_dpsgd.job.signals import Requests
from horovod_dpsgd.system.checkpoint_files import CheckpointError
from horovod_dpsgd.system.own_code import is_installed
from horovod_dpsgd.system.processes import environment_local_rank, environment_local_size, environment_size, is_elastic
from horovod_dpsgd.terminal.command_line import DIVERGED, give_up
from horovod_dpsgd.terminal.progress import EscapingFormatter, bar, show
from horovod_dpsgd.training import messages
from horovod_dpsgd.training.config import job_recipe
from horovod_dpsgd.training.config.arguments import parser
from horovod_dpsgd.training.config.command_recipe import continuing, read_recipe
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.coordinators.elastic import check_recipe
from horovod_dpsgd.training.loop import Trainer
from horovod_dpsgd.training.startup.seeded import TaskFactory
from horovod_dpsgd.training.startup.start import make_task, prepare
from horovod_dpsgd.training.storage import other_disks, run_folder
from horovod_dpsgd.training.storage.run_log import CONFIG

__all__ = ["TaskFactory", "main", "make_task"]

FAILED_STATUS = 1
INTERRUPTED_STATUS = 143  # 128 + SIGTERM, as shells report it


def main(description: str, tasks: Mapping[str, TaskFactory], recipe_folder: Path, default_recipe: str) -> None:
    """Run a training script: parse the command line, read the recipe, train, and write the run folder.

    On bad input all ranks exit with status 2 before training starts, and one of them prints the reason. If the run
    has diverged, they exit with status 4, unless the recipe has `allow_divergence`.

    Args:
        description: The text that `--help` begins with.
        tasks: For each `task` name of the recipes, a callable that creates the `Task`. It receives the `Recipe`, and
            a flag that says whether this rank may download missing data. One rank of each host is called first, with
            the flag set. Before each call, Python, NumPy and PyTorch are seeded with the same seed on all ranks.
        recipe_folder: The folder in which `--recipe NAME` finds `NAME.yaml`.
        default_recipe: The recipe to use without `--recipe`.
    """
    _configure_logging()
    with _reporting_errors():
        args = parser(description, default_recipe, recipe_folder, tasks).parse_args()

    def checked_recipe(of_job: str | None = "") -> Recipe:
        recipe = read_recipe(args, recipe_folder, default_recipe, of_job=of_job)
        if recipe.task not in tasks:
            raise RecipeError(f"unknown task {recipe.task!r}: choose one of {', '.join(tasks)}")
        if is_elastic():
            check_recipe(recipe)
        return recipe

    requests = Requests()
    handling_signals: AbstractContextManager[object]
    if is_elastic():
        learners, recipe = _join_elastic_job(args, checked_recipe)
        handling_signals = nullcontext()  # `checkpointing()` does it there
    else:
        learners, recipe = _connect_fixed_group(args, checked_recipe)
        handling_signals = requests.listening()
    learners = learners.with_timeout(recipe.stall_timeout)

    with handling_signals:
        with _preparing(learners.fixed_group):
            trainer = prepare(args, recipe, tasks[recipe.task], learners, requests)
        # There is no trainer if the run to resume has already ended
        has_diverged = _train(trainer) if trainer else _had_diverged(args.output, learners)
    if has_diverged and not recipe.allow_divergence:
        _exit_as_diverged(learners)


@contextmanager
def _reporting_errors() -> Iterator[None]:
    """Exit if the block raises a UserError. Hosts may differ and cannot compare yet, so one rank of each prints it."""
    try:
        yield
    except UserError as error:
        has_other_hosts = environment_size() > environment_local_size()
        place = f"on {socket.gethostname()}: " if has_other_hosts else ""
        give_up(f"{place}{error}", speaks=environment_local_rank() == 0)


def _connect_fixed_group(args: Namespace, checked_recipe: Callable[..., Recipe]) -> tuple[Learners, Recipe]:
    """Connect the ranks that mpirun or torchrun has started, and divide the host's cores among them.

    Args:
        args: The command line.
        checked_recipe: Reads this host's recipe, or the run's if it is given that as text.
    """
    # Without a shared folder, a host that resumes may lack the run's recipe, or have an outdated one
    with _reporting_errors():
        recipe = None if args.resume and args.output else checked_recipe()
        learners = connect()
    try:
        recipe = recipe or _recipe_of_run(args.output, learners, checked_recipe)
        recipe.check_launcher(learners.group.uses_mpi)
    except UserError as error:
        refuse(learners, error)
    hardware.use_threads(replace(learners, stall_timeout=recipe.stall_timeout))
    return learners, recipe


def _recipe_of_run(folder: Path, learners: Learners, checked_recipe: Callable[..., Recipe]) -> Recipe:
    """Return the recipe of a command that may resume. Collective. Raises UserError on all ranks."""
    text, host = other_disks.stored_recipe(folder, learners)
    try:
        return learners.all_or_none(partial(checked_recipe, text), "reading the recipe")
    except UserError as error:
        if not host:
            raise
        raise RecipeError(f"with the run that {host} has in {folder}: {error}") from error


def _join_elastic_job(args: Namespace, checked_recipe: Callable[..., Recipe]) -> tuple[Learners, Recipe]:
    """Join an elastic job, and return its learners and the recipe that they agree on.

    Args:
        args: The command line. If it has no --output, it gets the job's default folder.
        checked_recipe: Reads this host's recipe, or the job's if it is given that as text.
    """
    # A host that resumes without a copy of the run folder can only get the recipe from the others.
    lacks_recipe = args.resume and args.output and not os.path.exists(args.output / CONFIG)
    with _reporting_errors():
        recipe = None if lacks_recipe else checked_recipe()
    os.environ["DPSGD_COMPARES_SETTINGS"] = "1"  # the recipe, the code and the data
    learners = init()
    leader = cast(ElasticLearners, learners).leader
    if recipe is None:
        of_job = job_recipe.share(leader, None)
        with _reporting_errors():
            recipe = checked_recipe(of_job)
    if args.output:
        return learners, job_recipe.adopt(leader, recipe)
    job = leader.options.job
    with _reporting_errors():
        continued = continuing(recipe, job_recipe.default_folder(job, recipe))
    adopted = job_recipe.adopt(leader, continued)
    args.output = job_recipe.default_folder(job, recipe, adopted)
    return learners, adopted


@contextmanager
def _preparing(ranks: Learners) -> Iterator[None]:
    """Show a progress bar during the block. End the job if it raises a UserError, which all ranks must do alike."""
    try:
        with ranks.whereabouts.starting():
            progress = bar("preparing", unit="") if ranks.rank == 0 else nullcontext()
            with progress:
                yield
    except UserError as error:
        refuse(ranks, error)


def _train(trainer: Trainer) -> bool:
    """Train, print how the run has ended, and return whether it has diverged. Exits if it was interrupted."""
    try:
        result = trainer.train()
    except (DataError, ModelError, RecipeError) as error:
        if is_elastic():  # only after other errors may a replacement succeed
            give_up(error)
        raise
    except CheckpointError as error:
        if is_elastic():
            raise
        trainer.close()
        refuse(trainer.state.learners, f"the last checkpoint is not saved: {error}", FAILED_STATUS)
    trainer.close()
    if result is None:
        learners = trainer.state.learners
        if learners.local_rank == learners.fixed_group.rank == 0:  # a host may leave an elastic job by itself
            show(messages.interruption(trainer.state, trainer.outcome()))
        sys.exit(INTERRUPTED_STATUS)
    if trainer.coordinator.is_first:
        show(messages.time_split(trainer.state, result))
        show(messages.summary(trainer.task, result))
    return bool(result["diverged"])


def _had_diverged(folder: Path, learners: Learners) -> bool:
    """Return whether a fixed group's finished run has diverged, by the latest result on any disk. Collective."""
    result = run_folder.read_result(folder)
    ends = learners.gather((result.get("steps", 0), result.get("diverged", False)))
    _, has_diverged = max(ends)
    return bool(has_diverged)


def _exit_as_diverged(learners: Learners) -> NoReturn:
    if not is_elastic():
        sys.stdout.flush()
        learners.barrier("the end")  # the launcher kills all ranks when one exits, maybe before the result is written
    # An elastic job takes a call of `sys.exit` with this status for a failure, and would have the result written again
    raise SystemExit(DIVERGED)


def _configure_logging() -> None:
    handler = logging.StreamHandler()
    handler.addFilter(_should_log)
    handler.setFormatter(EscapingFormatter())
    logging.basicConfig(level=logging.INFO, handlers=[handler])


def _should_log(record: logging.LogRecord) -> bool:
    """Show only the warnings of other installed libraries: the hub's client, for one, logs every HTTP request."""
    if record.levelno >= logging.WARNING or record.name.startswith(("horovod_dpsgd", "benchmarks")):
        return True
    return not is_installed(record.pathname)
