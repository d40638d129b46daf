"""Switch models to the mean of the learners, for frameworks that evaluate and save in nested callbacks."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext

from torch import nn

from horovod_dpsgd.algorithms.averaging import averaged, restored
from horovod_dpsgd.integrations import hook_changes
from horovod_dpsgd.job.connecting import connect_any
from horovod_dpsgd.script import schedule_free
from horovod_dpsgd.script.mean import Weights, modules_and_tensors
from horovod_dpsgd.script.optimizer import DecentralizedOptimizer


class Mean:
    """Switches the models of `optimizers` between this learner's own weights and the mean of all learners.

    Turning the mean on is collective: every learner must do it equally often.

    Attributes:
        followers: Further modules to switch, such as moving averages of the weights.
    """

    def __init__(self) -> None:
        self.optimizers: list[DecentralizedOptimizer] = []
        self.followers: list[nn.Module] = []
        self._contexts: ExitStack | None = None  # the open `averaged()` contexts; None while the mean is off
        self._keeps_changes = self.is_pinned = self.is_left_out = False

    def turn_on(self, keep_changes: bool = False) -> None:
        """Switch the models to the mean. Collective.

        Args:
            keep_changes: Do not undo what is changed in the models until `turn_off`. For the framework's hooks.
        """
        if self._contexts is None:
            stack = ExitStack()
            block = self._averaged()
            if keep_changes and self.optimizers:
                with self.optimizers[0].algorithm.learners.inside("the framework's averaged()"):
                    stack.enter_context(hook_changes.kept(block, self.optimizers))
            else:
                stack.enter_context(block)
            self._contexts = stack
            self._keeps_changes = keep_changes

    @contextmanager
    def _averaged(self) -> Iterator[None]:
        with ExitStack() as stack:
            for optimizer in self.optimizers:
                stack.enter_context(optimizer.averaged(*self.followers))
            yield

    def turn_off(self) -> None:
        if self._contexts is not None:
            contexts = self._contexts
            self._contexts = None
            contexts.close()

    @contextmanager
    def on(self, *others: Weights, keep_changes: bool = False) -> Iterator[None]:
        """Inside the block the models, and `others`, hold the mean, even if it was on before."""
        was_on = self._contexts is not None
        self.turn_on(keep_changes)
        is_in_hook = self._keeps_changes and not keep_changes  # then `turn_off` would not undo this block's changes
        try:
            undone = restored(p for p in hook_changes.held_by(self.optimizers) if is_in_hook and p.requires_grad)
            with undone, self._of(others) if others else nullcontext():
                yield
        finally:
            if not was_on:
                self.turn_off()

    def _of(self, others: tuple[Weights, ...]) -> AbstractContextManager[None]:
        if self.optimizers:
            return self.optimizers[0].averaged(*others)
        modules, tensors = modules_and_tensors(others)  # after training they still differ
        return averaged(tensors, modules, connect_any())

    @contextmanager
    def pinned(self) -> Iterator[None]:
        """Like `on`, but `off` has no effect inside the block. So one learner alone can run code that calls both."""
        with self.on():
            was_pinned = self.is_pinned
            self.is_pinned = True
            try:
                yield
            finally:
                self.is_pinned = was_pinned

    @property
    def is_on(self) -> bool:
        return self._contexts is not None

    @property
    def has_local_checkpoints(self) -> bool:
        return any(optimizer._run.local_checkpoints for optimizer in self.optimizers)

    def saving(self, is_local: bool) -> AbstractContextManager[None]:
        """Return a context for writing a framework's checkpoint.

        Args:
            is_local: Whether it holds this learner's own weights, without any mean.
        """
        if not self.optimizers:
            return nullcontext()
        return self._left_out() if is_local else self.optimizers[0]._run.saving_mean()

    @contextmanager
    def _left_out(self) -> Iterator[None]:
        for optimizer in self.optimizers:
            optimizer.algorithm.take_averages()
        with self.unchanged():
            yield

    @contextmanager
    def unchanged(self) -> Iterator[None]:
        """Inside the block neither `on` nor `off` has any effect. Not collective."""
        before = self._contexts, self.is_pinned, self.is_left_out
        with ExitStack() as stack:
            for optimizer in self.optimizers:
                stack.enter_context(optimizer.participant.usage.averaging())  # or it would warn of own weights
            self._contexts = stack
            self.is_pinned = True
            self.is_left_out = True
            try:
                yield
            finally:
                self._contexts, self.is_pinned, self.is_left_out = before

    @contextmanager
    def off(self) -> Iterator[None]:
        """Inside the block the models hold this learner's own weights, even if the mean was on before."""
        was_on = self._contexts is not None
        keeps_changes = self._keeps_changes
        if not self.is_pinned:
            self.turn_off()
        yield  # not in a `try`: after an exception the other learners may not take part in the averaging
        if was_on:
            self.turn_on(keeps_changes)

    def no_sync(self) -> AbstractContextManager[None]:
        """See `DecentralizedOptimizer.no_sync`. One call covers all optimizers of a learner."""
        return self.optimizers[0].no_sync() if self.optimizers else nullcontext()

    def leave_training_weights(self) -> None:
        """Set the models of schedule-free optimizers to their evaluation weights, where `eval()` changes nothing."""
        for optimizer in self.optimizers:
            if schedule_free.is_training(optimizer.optimizer):
                optimizer.eval()

    def keep(self) -> None:
        """End DPSGD: close the optimizers, and set all learners' models to their mean. Collective."""
        self.turn_off()
        self.leave_training_weights()
        for optimizer in self.optimizers:
            optimizer.close()
        self.optimizers.clear()
