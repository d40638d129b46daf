"""Cut a task's batches into micro-batches, and weight their losses."""

import inspect
from collections.abc import Callable

from horovod_dpsgd.pytorch import batches
from horovod_dpsgd.pytorch.batches import Batch
from horovod_dpsgd.training.startup.task_checks import say_once
from horovod_dpsgd.training.task import Task

SEPARATELY = (
    "the fields of a batch differ in length, so each is cut into micro-batches by itself: "
    "if their rows belong together, override Task.micro_batches"
)


class MicroBatches:
    """Calls `Task.micro_batches`, or its default if the task uses that name for something else.

    Attributes:
        is_overridden: Whether the task cuts its batches itself.
    """

    def __init__(self, task: Task) -> None:
        self._task = task
        self.is_overridden = _overrides_method(task)

    def cut(self, batch: Batch, parts: int) -> list[Batch]:
        """Return the micro-batches, on the host. A batch whose fields are all empty stays whole."""
        batch = batches.collected(batch)
        if batches.is_missing(batch):
            return []
        if not batches.count_samples(batch):
            return [batch]
        if self.is_overridden:
            return list(filter(batches.count_samples, self._task.micro_batches(batch, parts)))
        if parts > 1 and not batches.has_common_samples(batch):
            say_once(SEPARATELY)
        return batches.split(batch, parts)

    def loss_divisors(self, parts: list[Batch]) -> list[float]:
        """Return what to divide each loss by. If the fields disagree on the sizes of the parts, all count equally."""
        if self.is_overridden or batches.are_proportional(parts):
            return batches.loss_divisors(parts)
        return [len(parts)] * len(parts)


def _overrides_method(task: Task) -> bool:
    """A task that is older than the method may have a number of that name, or a helper that it calls itself."""
    method = task.micro_batches
    if getattr(method, "__func__", None) is Task.micro_batches:
        return False
    try:
        arguments = inspect.signature(method).bind("batch", "parts").arguments
    except TypeError, ValueError:
        return False
    if "parts" in arguments or _uses_method(method):  # as in `super().micro_batches(...)`
        return True
    for name, function in inspect.getmembers(type(task), inspect.isfunction):
        if name != "largest_batch" and _uses_method(function):
            say_once(
                f"the task's {name} uses micro_batches, so the training loop takes that for a helper and does not "
                "call it. To override Task.micro_batches, name its second parameter `parts`"
            )
            return False
    return True


def _uses_method(function: Callable[..., object]) -> bool:
    code = getattr(inspect.unwrap(function), "__code__", None)
    return code is not None and "micro_batches" in code.co_names
