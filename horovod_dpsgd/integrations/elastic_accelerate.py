"""accelerate in an elastic job. It must make no collective call, because any learner may be gone."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.state import AcceleratorState, PartialState
from accelerate.utils import DistributedType

from horovod_dpsgd.job.elastic.learners import connect
from horovod_dpsgd.job.elastic.peer import Stage


def isolate(accelerator: Accelerator) -> None:
    """Make an accelerator count the places, but gather nothing. The main process is the learner that `is_first`."""
    learners = connect()

    def index(_state: object) -> int:
        if learners.membership.network.status.stage == Stage.STARTING:
            return learners.rank
        return 0 if learners.membership.standing.is_first() else learners.rank or learners.size

    # accelerate divides the data by the index of one class, and finds the main process by that of the other
    AcceleratorState.process_index = property(lambda _: learners.rank)
    PartialState.process_index = property(index, lambda _state, _index: None)
    shared = {"num_processes": learners.size, "local_process_index": learners.local_rank}
    for state in (PartialState, AcceleratorState):
        state._shared_state.update(shared, distributed_type=DistributedType.NO)
    accelerator.dataloader_config.dispatch_batches = False
    accelerator.dataloader_config.use_seedable_sampler = True  # all shuffle alike without a message


class TrainingLoader:
    """Stands for a prepared loader. A pass over it lasts until the job is at the end of its epoch.

    passes: how many the script has made. Those of epochs that the job has behind it are empty, so a new learner's
        `for epoch in range(n)` ends with the others'. None for Trainer, whose passes cut one stream of batches.
    """

    def __init__(self, loader: Any, accelerator: Any, passes: int | None) -> None:
        self._loader, self._accelerator, self.passes = loader, accelerator, passes
        self._stream = self._all_epochs()

    @property  # type: ignore[misc]
    def __class__(self) -> type:  # for skip_first_batches, which asks isinstance
        return type(self._loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return len(self._loader)

    @property
    def steps(self) -> int:
        """The optimizer steps of an epoch."""
        return math.ceil(len(self._loader) / self._accelerator.steps_accumulated)

    def __iter__(self) -> Iterator[Any]:
        if not (self._accelerator.mean.optimizers and torch.is_grad_enabled()):
            return iter(self._loader)
        return self._stream if self.passes is None else self._one_pass(self.passes)

    def _epochs(self) -> Iterator[tuple[int, Iterator[Any]]]:
        for epoch, batches in self._accelerator.mean.optimizers[0].epochs(sys.maxsize, self._loader, self.steps):
            self._loader.set_epoch(epoch)
            yield epoch, batches

    def _all_epochs(self) -> Iterator[Any]:
        for _, batches in self._epochs():
            yield from batches

    def _one_pass(self, number: int) -> Iterator[Any]:
        usage, (epoch, batches) = self._accelerator.mean.optimizers[0].participant.usage, next(self._epochs())
        before = usage.steps
        if number >= epoch:
            yield from batches
        if self._loader.gradient_state.active_dataloader is self._loader:  # it was not read to its end
            self._loader.end()
        if number < epoch or usage.steps > before:  # else the script has only looked at the data
            self.passes = number + 1
