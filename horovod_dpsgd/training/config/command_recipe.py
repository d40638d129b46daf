"""Build the recipe of a command line: its options, on top of a recipe file or of an earlier run's `config.yaml`."""

import argparse
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from horovod_dpsgd.algorithms import ALGORITHMS, taking
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.system.processes import environment_local_rank, is_elastic
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.topology import AUTO, Hierarchical, Matching
from horovod_dpsgd.training.config import recipe_file, topology_choice
from horovod_dpsgd.training.config.arguments import parser
from horovod_dpsgd.training.config.recipe import Recipe, check_resumable
from horovod_dpsgd.training.migrate import recipes as migrate
from horovod_dpsgd.training.storage import earlier_runs
from horovod_dpsgd.training.storage.export import saved_model
from horovod_dpsgd.training.storage.run_log import CONFIG

# All other options set the key of their name
NOT_KEYS = ("recipe", "output", "resume", "resume_average", "resume_step", "set")


def recipe_of(argv: Sequence[str], recipe_folder: Path) -> Recipe:
    """Return the recipe of a command line with --recipe, which may be for another machine. Raises UserError."""
    return read_recipe(parser("", "").parse_args(argv), recipe_folder, "", elsewhere=True)


def read_recipe(
    args: argparse.Namespace, recipe_folder: Path, default: str, elsewhere: bool = False, of_job: str | None = ""
) -> Recipe:
    """Return the recipe of a command line; a resumed run has the one in its folder by default.

    Args:
        of_job: The recipe that other hosts of the job have, which stands in for that file. None if the job has no run
            to resume, whatever is left in this host's folder.
    """
    if args.resume_average and not args.resume:
        raise RecipeError("--resume-average needs --resume")
    if args.resume_step is not None and not args.resume:
        raise RecipeError("--resume-step needs --resume")
    if args.resume and args.output is None:
        raise RecipeError("--resume needs --output, the folder of the run to resume")
    nothing_there = args.resume == "auto" and (of_job is None or not os.path.exists(args.output / CONFIG))
    if not args.resume or (nothing_there and not of_job):
        recipe = _of_new_run(args, recipe_folder, default, elsewhere)
    else:
        recipe = _of_resumed_run(args, recipe_folder, of_job or "")
    if args.topology and "topology" not in ALGORITHMS[recipe.algo].takes:
        raise RecipeError(f"--topology applies to {taking('topology')}: {recipe.algo} averages over all learners")
    if "checkpoint_minutes" not in recipe.model_fields_set and (recipe.checkpoint_every or recipe.checkpoint_at_end):
        recipe.checkpoint_minutes = "auto"
    if not {"accumulate", "auto_accumulate"} & recipe.model_fields_set:
        recipe.auto_accumulate = True
    return recipe


def continuing(recipe: Recipe, folder: Path) -> Recipe:
    """Return the recipe with what the run in `folder` keeps, which an elastic job continues even without --resume."""
    if not os.path.exists(folder / CONFIG):
        return recipe
    stored, _ = recipe_file.read(folder / CONFIG)
    own = dict(recipe)
    keys = migrate.with_kept_options(own, stored) | {key: stored[key] for key in migrate.KEPT_KEYS if key in stored}
    return recipe.model_copy(update={key: value for key, value in keys.items() if value != own[key]})


def _of_new_run(args: argparse.Namespace, recipe_folder: Path, default: str, elsewhere: bool) -> Recipe:
    overrides = _overrides(args, None, speaks=not elsewhere)
    if overrides.get("init_from") and not args.recipe:
        earlier = saved_model.run_around(Path(os.path.expanduser(str(overrides["init_from"]))))
        if not os.path.exists(earlier / CONFIG):
            raise RecipeError(f"--init-from: {earlier} has no {CONFIG}: give the folder of a run, or add --recipe")
        default = str(earlier / CONFIG)
        overrides = {"device": "auto", "checkpoint_minutes": "auto", **migrate.NOT_INHERITED} | overrides
    recipe = recipe_file.load(args.recipe or default, recipe_folder, overrides, elsewhere, is_new_run=True)
    if recipe.init_from and "seed_task" not in recipe.model_fields_set:
        recipe.seed_task = not earlier_runs.has_left_unseeded(recipe.init_from, recipe.task)
    if is_elastic() and args.output:
        named = {key: getattr(recipe, key) for key in migrate.KEPT_KEYS if key in overrides}
        recipe = continuing(recipe, args.output).model_copy(update=named)
    return recipe


def _of_resumed_run(args: argparse.Namespace, recipe_folder: Path, of_job: str) -> Recipe:
    begun_with = str(args.output / CONFIG)
    stored = recipe_file.load(begun_with, recipe_folder, {}, elsewhere=True, text=of_job)
    overrides = _overrides(args, stored)
    is_compression_reopened = False
    if is_elastic():  # its hosts may differ in their devices, and any of them may have stored the recipe
        if overrides.get("device", "auto") != "auto":
            stored.device = overrides["device"]
        elif not torch.cuda.is_available():
            stored.device = overrides["device"] = "cpu"
        # A fixed group may have made a choice that does not suit an elastic job
        if stored.auto_topology and (stored.auto_keys or stored.topology == Hierarchical.name):
            unchosen = topology_choice.undone(dict(stored))
            is_compression_reopened = "compression" in unchosen and "compression" not in overrides
            overrides = unchosen | overrides
            stored = stored.model_copy(update=unchosen | {"topology": Matching.name, "auto_topology": True})
    name, text = (args.recipe, "") if args.recipe else (begun_with, of_job)
    recipe = recipe_file.load(name, recipe_folder, overrides, resumed=stored, text=text)
    is_set = overrides.get("compression") == recipe.compression
    is_edited = stored.auto_choice.get("compression", stored.compression) != stored.compression
    if is_compression_reopened:
        topology_choice.unpin_compression(recipe)
    elif is_set or is_edited:
        topology_choice.pin_compression(recipe)
        stored.compression = recipe.compression
    if overrides.get("topology") == Matching.name:
        topology_choice.withdraw_doubling(stored)
        topology_choice.withdraw_doubling(recipe)
    recipe.is_topology_named = overrides.get("topology", AUTO) != AUTO
    if not (of_job and is_elastic()):  # else joining compares them
        check_resumable(stored, recipe)
    return recipe


def _overrides(args: argparse.Namespace, stored: Recipe | None, speaks: bool = True) -> dict[str, Any]:
    """Return the keys that the command line sets.

    If an option follows a --set of the same key, it wins, unless the run was started with the value of the --set.

    Args:
        stored: The recipe of the run to resume.
    """
    settings = recipe_file.parse_settings(args.set)
    options = {name: value for name, value in vars(args).items() if value is not None and name not in NOT_KEYS}
    overrides = settings | options
    for key in sorted(settings.keys() & options):
        outcome = "the last one wins"
        if stored and _was_started_with(stored, key, settings[key]):
            overrides[key] = settings[key]
            outcome = f"the run resumes with its stored value, {settings[key]}"
        if settings[key] != options[key] and speaks and environment_local_rank() == 0:
            both = f"--set {key}={settings[key]} is followed by --{key.replace('_', '-')} {options[key]}"
            say(f"warning: {both}: {outcome}")
    return overrides


def _was_started_with(stored: Recipe, key: str, value: Any) -> bool:
    """Return whether the run has this value, and the option cannot be meant to change it, as --max-steps can."""
    if key in stored.free_keys:
        return False
    if key == "lr_scale":
        return stored.base_lr is not None and f"{stored.lr / stored.base_lr:g}" == str(value).removesuffix("x")
    return bool(stored.model_dump(mode="json")[key] == value)
