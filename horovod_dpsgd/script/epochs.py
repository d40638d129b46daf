"""Epochs that follow the job's step: a learner that resumes or joins continues at the job's position in the data."""

import copy
import math
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from horovod_dpsgd.script.state import registered
from horovod_dpsgd.script.state.progress import Progress
from horovod_dpsgd.script.warnings import log
from horovod_dpsgd.system import processes

SKIPPING = 0.25  # seconds for which a learner of an elastic job may discard batches while its partner waits


class Epochs:
    """See `DecentralizedOptimizer.epochs`. steps: of an epoch, or None for len(loader). step: returns the job's."""

    def __init__(self, loader: Any, steps: int | None, progress: Progress, step: Callable[[], int]) -> None:
        self._loader, self._progress, self._step = loader, progress, step
        self._steps = self._batches = len(loader) if steps is None else steps
        if self._steps < 1:
            raise ValueError(f"an epoch needs at least one step, not {self._steps}")
        with suppress(TypeError):  # a stream has no length
            self._batches = len(loader) or self._steps
        self._is_one_pass = isinstance(loader, Iterator)  # each epoch continues where the last one has stopped

    def _position(self) -> int:
        return self._progress.position(self._step(), self._steps, self._batches)

    def until(
        self, count: int, stop_at: Callable[[int], None], note_ends: Callable[[int], None] = lambda _ends: None
    ) -> Iterator[tuple[int, Iterator[Any]]]:
        """Yield what is left of `count` epochs.

        stop_at: called with the step at which each epoch ends.
        note_ends: called after an epoch's last batch with the number of epochs that ended. A straggler may skip some.
        """
        if self._is_one_pass and not self._progress.own_steps and 0 < self._position() < count * self._steps:
            log.warning("epochs() does not skip the batches of an iterator: seed or position it by steps_taken")
        while (epoch := self._position() // self._steps) < count:
            before = self._position(), self._progress.own_steps
            yield epoch, self._rest_of_epoch(stop_at, note_ends)
            if (self._position(), self._progress.own_steps) == before:
                raise RuntimeError(f"no step was taken in epoch {epoch}, so it would never end")

    def _rest_of_epoch(self, stop_at: Callable[[int], None], note_ends: Callable[[int], None]) -> Iterator[Any]:
        """Yield batches until the job is at the end of an epoch, or a step of this learner has passed one.

        A learner that takes over a state beyond an end continues to the next: that state has stepped its schedulers.
        """
        progress, start = self._progress, self._position()
        from_beginning = start % self._steps == 0
        while True:
            own_steps = progress.own_steps
            if from_beginning and not self._is_one_pass:
                progress.read = -progress.pending
            for batch in self._one_pass():
                stop_at((self._position() // self._steps + 1) * self._steps - progress.offset)
                progress.began_at = None
                yield batch
                position = self._position()
                began = position if progress.began_at is None else progress.began_at + progress.offset
                ends = position // self._steps - began // self._steps
                if ends or (position != start and position % self._steps == 0):
                    note_ends(ends)
                    return
            if from_beginning and progress.own_steps == own_steps:  # the loader is empty, or the script takes no steps
                return
            from_beginning = True

    def _one_pass(self) -> Iterator[Any]:
        """Yield the loader's batches from the job's position, which jumps when this learner catches up."""
        progress, loader = self._progress, self._loader
        epoch, batches = self._position() // self._steps, None
        while True:
            wanted, epoch_before, epoch = progress.read + progress.pending, epoch, self._position() // self._steps
            if epoch != epoch_before and hasattr(getattr(loader, "sampler", None), "set_epoch"):
                loader.sampler.set_epoch(epoch)  # the script does not see this epoch begin
            is_elsewhere = wanted < progress.taken or (wanted > progress.taken and _can_seek(loader))
            try:
                with registered.reading_data():
                    if self._is_one_pass:  # to find the job's position in it, the whole run would have to be read
                        batches, progress.taken = loader, wanted
                    elif batches is None or is_elsewhere or epoch != epoch_before:
                        progress.taken = wanted if _can_seek(loader) else 0
                        batches = iter(_without_first(progress.taken, loader))
                    is_waited_for = progress.own_steps > 0 and processes.is_elastic()
                    batch = _next_after(wanted - progress.taken, batches, SKIPPING if is_waited_for else math.inf)
            except StopIteration:
                return
            progress.taken, progress.pending = max(wanted, progress.taken) + 1, progress.pending + 1
            yield batch


def _next_after(count: int, batches: Iterator[Any], seconds: float) -> Any:
    """Discard `count` batches, or as many as can be read in this many seconds, and return the next."""
    deadline = time.monotonic() + seconds
    while count > 0 and time.monotonic() < deadline:
        next(batches)
        count -= 1
    return next(batches)


def _can_seek(loader: Any) -> bool:
    """Return whether batches can be skipped by their indices, without loading them."""
    is_plain = type(loader) is DataLoader and not isinstance(loader.dataset, IterableDataset)
    return (is_plain and loader.batch_sampler is not None) or hasattr(loader, "dpsgd_seek")


def _without_first(count: int, loader: Any) -> Iterable[Any]:
    if count and hasattr(loader, "dpsgd_seek"):  # accelerate's
        return iter(loader.dpsgd_seek(count))
    rest: Iterable[Any] = copy.copy(loader) if count else loader
    if count:  # DataLoader refuses these assignments
        vars(rest).update(batch_sampler=islice(loader.batch_sampler, count, None), persistent_workers=False)
    return rest
