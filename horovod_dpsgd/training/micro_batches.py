"""Cut a task's batches into micro-batches, and weight their losses."""

from horovod_dpsgd.pytorch import batches
from horovod_dpsgd.pytorch.batches import Batch
from horovod_dpsgd.training.startup.task_checks import say_once
from horovod_dpsgd.training.task import Task

SEPARATELY = (
    "the fields of a batch differ in length, so each is cut into micro-batches by itself: "
    "if their rows belong together, override Task.micro_batches"
)


class MicroBatches:
    """Calls `Task.micro_batches`, and leaves out the empty ones.

    Attributes:
        is_overridden: Whether the task cuts its batches itself.
    """

    def __init__(self, task: Task) -> None:
        self._task = task
        self.is_overridden = getattr(task.micro_batches, "__func__", None) is not Task.micro_batches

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
