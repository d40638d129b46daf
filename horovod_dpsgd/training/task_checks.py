"""Checks of a task that would otherwise end in a traceback, or in a wrong model."""

from collections.abc import Sequence
from functools import cache
from itertools import zip_longest

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.system.processes import environment_local_rank
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.recipe import Recipe
from horovod_dpsgd.training.task import Task, to_device

MAX_LISTED = 3  # classes in a message


def check_classes(trained: Sequence[str], task: Task) -> None:
    """Raise DataError if outputs that were trained for these classes would now stand for others.

    If no name has moved to another output, classes are taken to be renamed in place, with a warning.
    """
    if not (trained and task.class_names):
        return
    pairs = enumerate(zip_longest(trained, task.class_names))
    changed = {index: (old, new) for index, (old, new) in pairs if old != new}
    changes = [f"output {index} was {old!r} and is now {new!r}" for index, (old, new) in changed.items()]
    listed = ", ".join(changes[:MAX_LISTED] + ["..."] * (len(changes) > MAX_LISTED))
    if len(trained) != len(task.class_names) or any(old in task.class_names for old, _ in changed.values()):
        raise DataError(f"the run was trained on other classes ({listed}): restore their names, or start a new run")
    if changes and environment_local_rank() == 0:
        _warn_once(f"classes were renamed ({listed}): make sure that each has kept its place in their order")


@cache
def _warn_once(line: str) -> None:
    say(f"warning: {line}")


@torch.no_grad()
def check_batch_norm(model: nn.Module, task: Task, recipe: Recipe, ranks: int) -> None:
    """Raise RecipeError if a BatchNorm layer would get a single value per channel, which has no variance."""
    layers: dict[nn.Module, str] = {part: name for name, part in model.named_modules() if isinstance(part, _BatchNorm)}
    if recipe.samples_at_once(ranks) > 1 or not layers:
        return

    def check(layer: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        if inputs[0].numel() == inputs[0].shape[1]:
            other_way = "lower accumulate, or " if recipe.accumulate > 1 else "start fewer ranks, or " * (ranks > 1)
            raise RecipeError(
                f"the BatchNorm layer {layers[layer]} cannot train on one sample at a time: "
                f"{other_way}use --batch-size {2 * ranks * recipe.accumulate} or more"
            )

    hooks = [layer.register_forward_pre_hook(check) for layer in layers]
    for batch in task.train_batches([torch.tensor([0])]):
        task.score(model.eval(), to_device(batch, recipe.device))
    model.train()
    for hook in hooks:
        hook.remove()
