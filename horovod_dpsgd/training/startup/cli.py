"""The command line that all `benchmarks/*/train.py` share."""

import logging
import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import cast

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
from horovod_dpsgd.terminal.progress import bar
from horovod_dpsgd.training import messages
from horovod_dpsgd.training.config import job_recipe
from horovod_dpsgd.training.config.arguments import parser
from horovod_dpsgd.training.config.command_recipe import read_recipe
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.coordinators.elastic import check_recipe
from horovod_dpsgd.training.loop import Trainer
from horovod_dpsgd.training.startup.start import TaskFactory, make_task, prepare
from horovod_dpsgd.training.storage.run_log import CONFIG

__all__ = ["TaskFactory", "main", "make_task"]

INTERRUPTED_STATUS = 143  # 128 + SIGTERM, as shells report it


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
        learners = init()
        leader = cast(ElasticLearners, learners).leader
        recipe = job_recipe.adopt(leader, own or checked_recipe(job_recipe.share(leader, None)))
    else:
        recipe = checked_recipe()
        with reporting_errors():
            learners = connect()
            recipe.check_launcher(learners.group.uses_mpi)
        hardware.use_threads(replace(learners, stall_timeout=recipe.stall_timeout))

    learners = replace(learners, stall_timeout=recipe.stall_timeout)
    requests = Requests()
    with nullcontext() if is_elastic() else requests.listening():  # there `checkpointing()` handles the signals
        with _preparing(learners.fixed_group):
            trainer = prepare(args, recipe, tasks[recipe.task], learners, requests)
        if trainer:
            _train(trainer)


@contextmanager
def _preparing(ranks: Learners) -> Iterator[None]:
    """Show that the block is at work. End the job if it raises a UserError, which all these ranks must do alike."""
    try:
        with ranks.whereabouts.starting(), bar("preparing", unit="") if ranks.rank == 0 else nullcontext():
            yield
    except UserError as error:
        refuse(ranks, error)


def _train(trainer: Trainer) -> None:
    """Train, and print how the run has ended. Exits if it was interrupted."""
    try:
        result = trainer.train()
    except (DataError, ModelError, RecipeError) as error:
        if is_elastic():  # only after other errors may a replacement succeed
            give_up(error)
        raise
    trainer.close()
    if result is None:
        learners = trainer.state.learners
        if learners.local_rank == learners.fixed_group.rank == 0:  # a host may leave an elastic job by itself
            print(messages.interruption(trainer.state, trainer.outcome()), flush=True)
        sys.exit(INTERRUPTED_STATUS)
    if trainer.coordinator.is_first:
        print(messages.time_split(trainer.state, result), messages.summary(trainer.task, result), sep="\n", flush=True)


def _should_log(record: logging.LogRecord) -> bool:
    """Of other installed libraries only warnings are shown: the hub's client, for one, logs every HTTP request."""
    installed = not {"site-packages", "dist-packages"}.isdisjoint(Path(record.pathname).parts)
    return record.levelno >= logging.WARNING or not installed or record.name.startswith(("horovod_dpsgd", "benchmarks"))
