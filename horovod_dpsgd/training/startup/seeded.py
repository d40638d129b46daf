"""Build a run's task and its network under its seed, so that every rank and every later command gets the same."""

from collections.abc import Callable

from torch import nn

from horovod_dpsgd.job.seeds import seed_everything, seed_for
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.task import Task

TaskFactory = Callable[[Recipe, bool], Task]  # arguments: the recipe, and whether it may download missing data


def make_task(recipe: Recipe, make: TaskFactory, may_fetch: bool) -> Task:
    """Return `make(recipe, may_fetch)`."""
    if recipe.seed_task:
        seed_everything(seed_for("task", recipe.seed))
    return make(recipe, may_fetch)


def make_model(recipe: Recipe, make: Callable[[], nn.Module]) -> nn.Module:
    """Return `make()`. The `usage.py` of a user's network sets the same seed."""
    seed_everything(recipe.seed)
    return make()
