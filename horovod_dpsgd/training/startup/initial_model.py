"""Build the model that a run starts with: the task's, with the weights of an earlier run if `init_from` names one."""

from functools import partial
from itertools import dropwhile, takewhile
from pathlib import Path

import torch
from torch import Tensor, nn

from horovod_dpsgd.errors import ModelError
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.pytorch import fsdp
from horovod_dpsgd.pytorch.dtensor import local, part_of
from horovod_dpsgd.pytorch.state import with_metadata
from horovod_dpsgd.terminal.installed import explaining_broken_imports
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.config.from_recipe import gathered_dtype
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.shardable_task import ShardableTask
from horovod_dpsgd.training.startup import batch_norm, memory, seeded
from horovod_dpsgd.training.storage import best_model, frozen_base, run_folder
from horovod_dpsgd.training.storage.export import adapters, model_folder, saved_model, trained_tokens
from horovod_dpsgd.training.task import Task


def make(recipe: Recipe, task: Task, learners: Learners, folder: Path) -> nn.Module:
    """Return the model, on its device. Collective.

    Only the first rank reads `init_from`, since every algorithm begins by broadcasting that rank's weights.
    """
    ranks = learners.fixed_group
    if recipe.has_model_file or isinstance(task, ShardableTask):  # some ranks wait while others check or load it
        ranks = ranks.without_timeout()
    mesh = None
    if recipe.shard_model:
        from horovod_dpsgd.training import sharding  # loads much of PyTorch

        mesh = sharding.make_mesh(recipe, ranks)
    make_whole = partial(seeded.make_model, recipe, explaining_broken_imports()(task.make_model))
    turn = memory.loading_turn(recipe, task, learners, folder)

    def make_on_device() -> nn.Module:
        with turn:
            model = make_whole()
            if mesh is None:
                model.to(recipe.device)
            else:
                fsdp.shard(model, mesh, gathered_dtype(recipe, ranks.node_of))
        return model

    model = ranks.all_or_none(make_on_device, "making the model")
    if recipe.init_from and not recipe.stored_run and not ranks.by_first(partial(run_folder.has_checkpoint, folder)):
        place = best_model.follow_set_aside(recipe.init_from, folder)
        whole = make_whole() if recipe.shard_model and ranks.rank == 0 else model
        ranks.without_timeout().by_first(partial(_load_earlier_run, whole, task, place))
        if recipe.shard_model:
            _scatter(whole, model, ranks)
    if recipe.freeze_batch_norm is True:
        batch_norm.freeze(model)
    batch_norm.check(model, task, recipe, learners.size)
    return model


def _scatter(whole: nn.Module, sharded: nn.Module, ranks: Learners) -> None:
    """Give each rank its shards of the first rank's `whole` model, one tensor at a time. Collective."""
    weights = whole.state_dict()
    for key, own in sharded.state_dict().items():
        value = weights[key] if ranks.rank == 0 else torch.empty(own.shape, dtype=own.dtype)
        ranks.broadcast_(value)
        local(own).copy_(part_of(value, own))


def _load_earlier_run(model: nn.Module, task: Task, place: Path) -> None:
    """Load the mean weights of a run. The rows of its output layer follow the names of their classes."""
    saved = trained_tokens.extended(saved_model.load([place]), model)
    own = model.state_dict()
    different = own.keys() ^ (saved.weights | saved.left_out).keys()
    if different:
        raise ModelError(f"init_from: {place} is of another model, since only one of them has {min(different)}")
    base = list(saved.left_out)
    classes = []
    if saved.run:
        task.check_init_from(saved.run / model_folder.FOLDER)
        adapters.warn_of_other_scale(saved.run, model)
        base = model_folder.base_weights(saved.run, model)
        classes = model_folder.saved_classes(saved.run)
    # An exported adapter names its base, so that must not be replaced by another
    trained_with = saved.left_out | frozen_base.fingerprints(saved.weights, saved.weights.keys() & base)
    frozen_base.check({name: trained_with[name] for name in base}, frozen_base.fingerprints(own, base))
    shapes = {name: tuple(tensor.shape) for name, tensor in saved.weights.items() if isinstance(tensor, Tensor)}
    resized = [name for name, shape in shapes.items() if own[name].shape != shape]
    for name in resized:
        if not task.class_names or own[name].shape != (task.classes, *shapes[name][1:]):
            sizes = f"{shapes[name]} there and {tuple(own[name].shape)} here"
            raise ModelError(f"init_from: {place} is of another model, since {name} is {sizes}")
    weights = own | {name: value for name, value in saved.weights.items() if name not in resized}
    rows = {row: classes.index(name) for row, name in enumerate(task.class_names) if name in classes}
    has_other_classes = bool(classes) and classes != list(task.class_names)
    if has_other_classes and rows:
        for name in shapes.keys() & (resized or _output_weights(model, len(classes))):
            weights[name] = weights[name].clone()
            vacated = [] if resized else list(rows.values())
            if vacated:  # a class that was renamed in place keeps its row
                weights[name][vacated] = own[name][vacated].to(weights[name])
            weights[name][list(rows)] = saved.weights[name][list(rows.values())].to(weights[name])
    model.load_state_dict(with_metadata(weights, model.state_dict()))
    say(f"initial weights from {place}: {saved.origin}")
    if has_other_classes and rows:
        say(f"that run had {len(rows)} of these {task.classes} classes: their outputs were matched by name")
    elif resized:
        say(f"that run had another number of classes, so these weights are new: {', '.join(resized)}")
    elif has_other_classes:
        say("that run had other classes, so its output layer has to be learned again")


def _output_weights(model: nn.Module, classes: int) -> list[str]:
    """Return the keys of the last layer with a row for each class, and of twins before it, such as DeiT's two heads.

    A hidden layer may have as many rows by chance.
    """
    state = model.state_dict()
    matrices = [(name, weight.shape) for name, weight in model.named_parameters() if weight.dim() > 1]
    backwards = list(dropwhile(lambda matrix: matrix[1][0] != classes, reversed(matrices)))
    twins = takewhile(lambda matrix: matrix[1] == backwards[0][1] and matrix[1][1] != classes, backwards[1:])
    layers = {name.rpartition(".")[0] for name, _ in (*backwards[:1], *twins)}
    return [key for key in state if key.rpartition(".")[0] in layers and state[key].shape[:1] == (classes,)]
