"""The optimizer that `DecentralizedAccelerator.prepare` returns, with the library's loops for accelerate's loaders."""

import math
from collections.abc import Iterator
from typing import Any

from accelerate.optimizer import AcceleratedOptimizer

from horovod_dpsgd.integrations.elastic.accelerate import end_pass, epochs_of, seekable
from horovod_dpsgd.script.reader import set_epoch


class PreparedOptimizer(AcceleratedOptimizer):
    """A prepared `DecentralizedOptimizer`. Its loops continue at the job's step after `load_state` or a late join."""

    @property
    def step_was_skipped(self) -> bool:
        """Report an overflow to schedulers. accelerate infers one from a skipped `step()`, but here it always runs."""
        return bool(self.optimizer.has_overflowed)

    @property
    def steps_taken(self) -> int:
        """The number of optimizer steps that the job has taken, including those before a loaded checkpoint."""
        return int(self.optimizer.steps_taken)

    def join(self) -> None:
        """With uneven inputs, call it after the last batch of each epoch, as `DecentralizedOptimizer.join`."""
        self.optimizer.join()

    def epochs(self, count: int, loader: Any, steps: int | None = None) -> Iterator[tuple[int, Iterator[Any]]]:
        """Yield `(epoch, batches)` for the epochs that are left, as `DecentralizedOptimizer.epochs` does.

        Args:
            count: The number of epochs of the whole run.
            loader: The prepared training loader.
            steps: The number of optimizer steps per epoch. The default is one pass over the loader, taking
                `gradient_accumulation_steps` into account.
        """
        self.optimizer._run.begin_training()
        loader = seekable(loader)
        if steps is None:
            epochs = epochs_of(self.optimizer, loader, count, math.ceil(len(loader) / self.gradient_state.num_steps))
        else:
            epochs = self.optimizer.epochs(count, loader, steps)
        for epoch, batches in epochs:
            set_epoch(loader, epoch)
            yield epoch, batches
        end_pass(loader)

    def intervals(self, steps: int, loader: Any, every: int) -> Iterator[Iterator[tuple[int, Any]]]:
        """Yield the intervals that are left, as `DecentralizedOptimizer.intervals` does. Each yields `(step, batch)`.

        Args:
            steps: The number of optimizer steps of the whole run. With `accelerator.accumulate`, several batches in a
                row have the same step.
            loader: The prepared training loader.
            every: The number of optimizer steps in an interval.
        """
        self.optimizer._run.begin_training()
        yield from self.optimizer.intervals(steps, seekable(loader), every)
        end_pass(loader)
