"""Check that each rank has enough samples for BatchNorm, and freeze its statistics where a recipe needs that.

BatchNorm normalizes by the samples that one rank has at a time, so more ranks leave it fewer.
"""

from types import MethodType

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.evaluation import scored_batches
from horovod_dpsgd.training.task import Task

MIN_SAMPLES = 8  # with fewer, the statistics are so noisy that a model learns much worse
# "auto" freezes if a rank has fewer samples at a time than this, or if the training set is smaller than that.
FREEZE_BELOW = 16
SMALL_TRAINING_SET = 1_000  # its few steps teach a model much more with the pretrained statistics (results/recipes.md)


def settle(recipe: Recipe, task: Task, ranks: int) -> None:
    """Decide `freeze_batch_norm: auto`. Only weights that were trained before have statistics to keep."""
    if recipe.freeze_batch_norm == "auto":
        has_few_samples = recipe.samples_at_once(ranks) < FREEZE_BELOW or task.samples < SMALL_TRAINING_SET
        recipe.freeze_batch_norm = task.pretrained and has_few_samples


def freeze(model: nn.Module) -> None:
    """Let BatchNorm use its running statistics in training too, and not update them. Its weights are still trained."""
    for layer in model.modules():
        if isinstance(layer, _BatchNorm) and layer.track_running_stats:
            vars(layer.eval())["train"] = MethodType(_stay_in_eval_mode, layer)


def _stay_in_eval_mode(layer: nn.Module, mode: bool = True) -> nn.Module:
    return layer


def remark(model: nn.Module, recipe: Recipe, ranks: int) -> str | None:
    """Return a line if BatchNorm is frozen, or gets too few samples. The model must be in training mode."""
    if recipe.freeze_batch_norm is True and any(isinstance(layer, _BatchNorm) for layer in model.modules()):
        return "BatchNorm keeps the statistics of the initial weights (--set freeze_batch_norm=false updates them)"
    samples = recipe.samples_at_once(ranks)
    if samples >= MIN_SAMPLES or not _training_layers(model):
        return None
    return (
        f"warning: BatchNorm takes its statistics from only {samples} sample(s) at a time, which harms the model: "
        f"{_remedies(recipe, ranks, MIN_SAMPLES)}. For pretrained weights, --set freeze_batch_norm=true also helps"
    )


@torch.no_grad()
def check(model: nn.Module, task: Task, recipe: Recipe, ranks: int) -> None:
    """Raise RecipeError if a BatchNorm layer would get a single value per channel, which has no variance."""
    layers = _training_layers(model.train())
    if recipe.samples_at_once(ranks) > 1 or not layers:
        return

    def check_input(layer: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        if inputs[0].numel() == inputs[0].shape[1]:
            problem = f"the BatchNorm layer {layers[layer]} cannot train on one sample at a time"
            raise RecipeError(f"{problem}: {_remedies(recipe, ranks, 2)}")

    hooks = [layer.register_forward_pre_hook(check_input) for layer in layers]
    for batch in scored_batches(task, task.train_batches([torch.tensor([0])]), recipe.device):
        task.score(model.eval(), batch)
    model.train()
    for hook in hooks:
        hook.remove()


def _training_layers(model: nn.Module) -> dict[nn.Module, str]:
    return {layer: name for name, layer in model.named_modules() if isinstance(layer, _BatchNorm) and layer.training}


def _remedies(recipe: Recipe, ranks: int, samples: int) -> str:
    if recipe.accumulate > 1:
        other_way = "lower accumulate, or "
    elif ranks > 1:
        other_way = "start fewer ranks, or "
    else:
        other_way = ""
    return f"{other_way}use --batch-size {samples * ranks * recipe.accumulate} or more"
