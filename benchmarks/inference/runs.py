"""Open a run, and choose the data to score it on."""

import argparse
from importlib import import_module
from pathlib import Path

import torch

from benchmarks import tasks
from benchmarks.common.trained_model import Evaluation, TrainedModel
from benchmarks.common.user_code import UserCode
from horovod_dpsgd.errors import DataError, RecipeError, UserError
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.terminal import installed
from horovod_dpsgd.training.config import recipe_file
from horovod_dpsgd.training.config.recipe import model_identity
from horovod_dpsgd.training.storage.export import saved_model
from horovod_dpsgd.training.storage.run_log import CONFIG

HELD_OUT = "heldout"  # as a split: what the run has evaluated on, by its own rule and options


def open_run(args: argparse.Namespace, own_task: str | None = None) -> TrainedModel:
    """Return the model that the options of `arguments.parser` name.

    Args:
        own_task: FILE.py:NAME of a user's `Task`.
    """
    run = saved_model.run_around(args.run)
    if not (run / CONFIG).is_file():
        raise UserError(f"{run} has no {CONFIG}: give the --output folder of a training command")
    recipe = recipe_file.load(str(run / CONFIG), run, {}, elsewhere=True)
    recipe.stored_run = run
    if args.model:
        if model_identity(args.model) != model_identity(recipe.model):
            raise UserError(f"--model {args.model}: the run has trained {recipe.model}")
        recipe.model = args.model
        recipe.is_model_inherited = False
    if args.device == "cuda" and not torch.cuda.is_available():
        raise UserError("--device cuda: PyTorch finds no GPU here")
    recipe.device = "cpu"  # until `devices.choose`
    if own_task:
        factory = UserCode(own_task, "--task").load()
        return TrainedModel(run, recipe, saved_model.load([args.run], args.step, args.best), factory)
    try:
        program = tasks.benchmark_of(recipe.task)
    except RecipeError:
        raise UserError(
            f"{run} has a task of your own, {recipe.task!r}: evaluate needs its class, as in --task train.py:MyTask. "
            "A Task does not say how to read an input, so for predictions export the model"
        ) from None
    if program == "asr":
        installed.check_extra("train", "asr")
    saved = saved_model.load([args.run], args.step, args.best)
    kind = import_module(f"benchmarks.{program}.inference").MODELS[recipe.task]
    return kind(run, recipe, saved, tasks.find(recipe.task))


def evaluate(model: TrainedModel, data_dir: Path | None, split: str | None, learners: Learners) -> Evaluation:
    """Score the model on the run's held-out part, unless other data or a split are named. Collective."""
    stored = model.recipe.data_dir
    if data_dir and not data_dir.exists():
        raise DataError(f"--data-dir {data_dir} does not exist")
    if not data_dir and stored and not stored.exists() and not model.recipe.synthetic:
        raise DataError(f"the run's data were in {stored}, which does not exist: give their place with --data-dir")
    if data_dir and not split:
        return model.evaluate_named(data_dir, learners)
    if data_dir and model.is_own_place(data_dir):
        data_dir = None
    if not split or split == HELD_OUT:
        return model.evaluate_heldout(data_dir or stored, learners)
    return model.evaluate_split(data_dir, split, learners)
