"""Switch models to the mean of the learners, for frameworks that evaluate and save in nested callbacks."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext

from horovod_dpsgd.algorithms.averaging import averaged
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.script import schedule_free
from horovod_dpsgd.script.agreement import start_from_mean
from horovod_dpsgd.script.mean import Weights, modules_and_tensors
from horovod_dpsgd.script.optimizer import DecentralizedOptimizer


class Mean:
    """Switches the models of `optimizers` between this learner's own weights and the mean of all learners.

    Turning the mean on is collective: every learner must do it equally often.
    """

    def __init__(self) -> None:
        self.optimizers: list[DecentralizedOptimizer] = []
        self._contexts: ExitStack | None = None  # the open `averaged()` contexts; None while the mean is off

    def turn_on(self) -> None:
        if self._contexts is None:
            with ExitStack() as stack:
                for optimizer in self.optimizers:
                    stack.enter_context(optimizer.averaged())
                self._contexts = stack.pop_all()

    def turn_off(self) -> None:
        if self._contexts is not None:
            contexts, self._contexts = self._contexts, None
            contexts.close()

    @contextmanager
    def on(self, *others: Weights) -> Iterator[None]:
        """Inside the block the models, and `others`, hold the mean, even if it was on before."""
        was_on = self._contexts is not None
        self.turn_on()
        try:
            with self._of(others) if others else nullcontext():
                yield
        finally:
            if not was_on:
                self.turn_off()

    def _of(self, others: tuple[Weights, ...]) -> AbstractContextManager[None]:
        if self.optimizers:
            return self.optimizers[0].averaged(*others)
        modules, tensors = modules_and_tensors(others)  # after training they still differ
        return averaged(tensors, modules, connect())

    @contextmanager
    def off(self) -> Iterator[None]:
        """Inside the block the models hold this learner's own weights, even if the mean was on before."""
        was_on = self._contexts is not None
        self.turn_off()
        yield  # not in a `try`: after an exception the other learners may not take part in the averaging
        if was_on:
            self.turn_on()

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
            start_from_mean(optimizer.algorithm.model, optimizer.algorithm.learners)
        self.optimizers.clear()
