"""Let a script of a fixed group save on every rank, or on the main process alone, as it may under accelerate.

A single learner has nothing to average. With several, the mean needs every rank, so `callers` finds out who saves.
"""

from collections.abc import Container, Iterator
from contextlib import ExitStack, contextmanager

from horovod_dpsgd.algorithms.learner.multi_rank import Replicated
from horovod_dpsgd.integrations.accelerate import callers
from horovod_dpsgd.integrations.mean import Mean
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.script import schedule_free
from horovod_dpsgd.script.warnings import log
from horovod_dpsgd.system import processes
from horovod_dpsgd.system.once import Once

ALONE = (
    "only some ranks call %s, as under `if accelerator.is_main_process`, so it gets learner 0's weights. All learners "
    "can resume from these. For their mean, call it on every rank, or inside `with %s.averaged():`"
)


class Saves:
    """Chooses the weights that the calls of an accelerator save.

    Args:
        mean: The accelerator's.
        averaged_by: What the script calls `averaged()` on, for messages.
    """

    def __init__(self, mean: Mean, averaged_by: str) -> None:
        self._mean = mean
        self.averaged_by = averaged_by
        self._warn_once = Once(log.warning)

    @property
    def _has_several_learners(self) -> bool:
        return any(each.participant.replica.counterparts.size > 1 for each in self._mean.optimizers)

    def _of_learner(self, job: Learners) -> Container[int]:
        if not self._has_several_learners:
            return range(job.size)
        replica = self._mean.optimizers[0].algorithm.replica
        return replica.gradients.ranks.whereabouts.job_ranks if isinstance(replica, Replicated) else ()

    def is_called_by_all(self, job: Learners, call: str) -> bool:
        """Return whether the job is a fixed group of several ranks, and all of them make this call."""
        if processes.is_elastic() or job.size == 1:
            return False
        return callers.of(job).are_all(job, callers.Call(call), self._of_learner(job), is_optional=True)

    def needs_mean(self, call: str, is_mean: bool = False) -> bool:
        """Return whether there are several learners, and all their ranks make this call.

        Args:
            is_mean: Whether the call needs only the mean of them, so that any other such call will do.
        """
        if not self._has_several_learners:
            return False
        algorithm = self._mean.optimizers[0].algorithm
        job = algorithm.learners
        if callers.of(job).are_all(job, callers.Call(call, is_mean=is_mean), self._of_learner(job)):
            return True
        if job.rank == 0 and algorithm.topology is not None and not self._mean.is_on:
            self._warn_once(ALONE, call, self.averaged_by, subject=call)
        return False

    @contextmanager
    def without_mean(self, call: str) -> Iterator[None]:
        """The block saves the models as they are."""
        if not self._mean.optimizers:
            yield
            return
        job = self._mean.optimizers[0].algorithm.learners
        with self._mean.unchanged(), job.whereabouts.busy(call, job.stall_timeout):
            yield

    def wait_for_files(self, job: Learners, call: str) -> None:
        """After `without_mean`: wait until all ranks that make this call have written their files."""
        if job.size > 1 and not self._has_several_learners:
            callers.of(job).meet(job, callers.Call(call))

    @contextmanager
    def weights(self, call: str) -> Iterator[None]:
        """Inside the block the models hold the weights that this call is to save."""
        with ExitStack() as stack:
            if processes.is_elastic() or self._mean.is_on or self.needs_mean(call, is_mean=True):
                stack.enter_context(self._mean.on())
            else:
                stack.enter_context(self.without_mean(call))
                for optimizer in self._mean.optimizers:
                    stack.enter_context(schedule_free.evaluating(optimizer.optimizer))
            yield
