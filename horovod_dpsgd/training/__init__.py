"""The one training loop that all benchmarks share. `main` is its command line."""

from typing import TYPE_CHECKING

from horovod_dpsgd import lazily

if TYPE_CHECKING:
    from horovod_dpsgd.training import checkpoint
    from horovod_dpsgd.training.config.recipe import Recipe
    from horovod_dpsgd.training.startup.cli import main
    from horovod_dpsgd.training.task import Batch, Order, Score, Task

__all__ = ["Batch", "Order", "Recipe", "Score", "Task", "checkpoint", "main"]
__getattr__ = lazily.importer(
    __name__,
    {
        "Batch": "task",
        "Order": "task",
        "Recipe": "config.recipe",
        "Score": "task",
        "Task": "task",
        "checkpoint": "checkpoint",
        "main": "startup.cli",
    },
)
