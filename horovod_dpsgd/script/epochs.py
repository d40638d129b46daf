"""Epochs and intervals that follow the job's step, so that they end together on all learners."""

import math
import time
from collections.abc import Callable, Iterator
from itertools import chain, islice
from typing import Any

from horovod_dpsgd.script.reader import Reader, can_seek, length_of, set_epoch, without_first
from horovod_dpsgd.script.state import registered
from horovod_dpsgd.script.state.progress import Progress
from horovod_dpsgd.script.warnings import log
from horovod_dpsgd.system import processes

SKIPPING = 0.25  # seconds for which a learner of an elastic job may discard batches while its partner waits
MANY_ITERATIONS = 256  # of a loop over an interval. So many without a step suggest that it never takes one
ENDLESS_ITERATIONS = 2**16  # in one step: more batches than any script accumulates
HOW_TO_ACCUMULATE = (
    "To accumulate gradients, write `for interval in optimizer.intervals(..., accumulate=4): for step, batches in "
    "interval: for batch in batches: ...`, and call optimizer.step() after the innermost loop"
)

Notify = Callable[[int], None]


class Epochs:
    """Divides a run into epochs, for `DecentralizedOptimizer.epochs`.

    Args:
        steps: The steps of an epoch, or None for len(loader).
        step: Returns the job's step.
        reader: Returns the loader's `Reader`, for epochs that are shorter than a pass. Without it each begins a new
            pass.
    """

    def __init__(
        self,
        loader: Any,
        steps: int | None,
        progress: Progress,
        step: Callable[[], int],
        reader: Callable[[Any], Reader] | None = None,
    ) -> None:
        self._loader = loader
        self._progress = progress
        self._step = step
        self._reader = reader
        self._steps = len(loader) if steps is None else steps
        if self._steps < 1:
            raise ValueError(f"an epoch or interval needs at least one step, not {self._steps}")
        self._batches = length_of(loader) or self._steps
        self._is_one_pass = isinstance(loader, Iterator)  # each epoch continues where the last one has stopped

    def _position(self) -> int:
        return self._progress.position(self._step(), self._steps, self._batches)

    def _reads_on(self, reader: Reader) -> bool:
        """Return whether an epoch is shorter than a pass. The first step shows how many batches are accumulated."""
        length = length_of(self._loader)
        per_step = reader.positions.most_per_step
        if length and not per_step and self._position():  # the loaded state has no data positions
            return False
        return not self._is_one_pass and (not length or (self._steps + 1) * max(1, per_step) < length)

    def until(
        self, count: int, stop_at: Notify, note_ends: Notify = lambda _ends: None
    ) -> Iterator[tuple[int, Iterator[Any]]]:
        """Yield what is left of `count` epochs.

        Args:
            stop_at: Called with the step at which each epoch ends.
            note_ends: Called after an epoch's last batch with the number of epochs that ended. A straggler may skip
                some.
        """
        if self._is_one_pass and not self._progress.own_steps and 0 < self._position() < count * self._steps:
            log.warning("epochs() does not skip the batches of an iterator: seed or position it by steps_taken")
        yield from self._until(count * self._steps, stop_at, note_ends)

    def _until(self, last: int, stop_at: Notify, note_ends: Notify) -> Iterator[tuple[int, Iterator[Any]]]:
        while (position := self._position()) < last:
            epoch = position // self._steps
            before = (position, self._progress.own_steps)
            self._progress.last_step = last - position + self._step()
            yield epoch, self._rest_of_epoch(last, stop_at, note_ends)
            if (self._position(), self._progress.own_steps) == before:
                raise RuntimeError(f"no step was taken in epoch {epoch}, so it would never end")

    def _rest_of_epoch(self, last: int, stop_at: Notify, note_ends: Notify) -> Iterator[Any]:
        """Yield batches until the job is at the end of an epoch, or a step of this learner has passed one.

        A learner that takes over a state beyond an end continues to the next: that state has stepped its schedulers.
        """
        progress = self._progress
        start = self._position()
        reader = self._reader(self._loader) if self._reader else None
        reader = reader if reader and self._reads_on(reader) else None
        from_beginning = start % self._steps == 0 and not reader
        while True:
            own_steps = progress.own_steps
            if from_beginning and not self._is_one_pass:
                progress.read = -progress.pending
            for batch in reader.rest_of_pass() if reader else self._one_pass():
                position = self._position()
                stop_at(min((position // self._steps + 1) * self._steps, last) - position + self._step())
                progress.began_at = None
                progress.pending += 1
                yield batch
                position = self._position()
                began = position if progress.began_at is None else progress.began_at + position - self._step()
                ends = position // self._steps - began // self._steps
                if ends or position >= last or (position != start and position % self._steps == 0):
                    note_ends(ends)
                    return
            if from_beginning and progress.own_steps == own_steps:  # the loader is empty, or the script takes no steps
                if reader:  # to return would end the interval on this learner alone
                    raise RuntimeError("no step was taken in a whole pass over the loader: has it run out of data?")
                return
            from_beginning = True

    def _one_pass(self) -> Iterator[Any]:
        """Yield the loader's batches from the job's position, which jumps when this learner catches up."""
        progress = self._progress
        loader = self._loader
        epoch = self._position() // self._steps
        batches = None
        while True:
            wanted = progress.read + progress.pending
            epoch_before = epoch
            epoch = self._position() // self._steps
            if epoch != epoch_before:  # the script does not see this epoch begin
                set_epoch(loader, epoch)
            is_elsewhere = wanted < progress.taken or (wanted > progress.taken and can_seek(loader))
            try:
                with registered.reading_data():
                    if self._is_one_pass:  # to find the job's position in it, the whole run would have to be read
                        batches = loader
                        progress.taken = wanted
                    elif batches is None or is_elsewhere or epoch != epoch_before:
                        progress.taken = wanted if can_seek(loader) else 0
                        batches = iter(without_first(progress.taken, loader))
                    is_waited_for = progress.own_steps > 0 and processes.is_elastic()
                    batch = _next_after(wanted - progress.taken, batches, SKIPPING if is_waited_for else math.inf)
            except StopIteration:
                return
            progress.taken = max(wanted, progress.taken) + 1
            yield batch


class Intervals(Epochs):
    """Divides a run into equal numbers of steps, whatever the loader's length and the number of learners."""

    _next_warning = MANY_ITERATIONS

    def _position(self) -> int:
        return self._step()

    def _reads_on(self, reader: Reader) -> bool:
        return True

    def until_step(
        self, last: int, stop_at: Notify, note_ends: Notify, accumulate: int | None, stall_timeout: float
    ) -> Iterator[Iterator[tuple[int, Any]]]:
        for _, batches in self._until(last, stop_at, note_ends):
            yield self._with_steps(batches, accumulate, stall_timeout)

    def _with_steps(
        self, batches: Iterator[Any], accumulate: int | None, stall_timeout: float
    ) -> Iterator[tuple[int, Any]]:
        """A loop that takes no steps would never end, and signals wait for a step. So it is warned, and then ended."""
        deadline = math.inf
        for batch in batches:
            step = self._step()
            iterations = (self._progress.pending - 1) // (accumulate or 1)
            if iterations >= MANY_ITERATIONS:
                problem = f"the loop has run {iterations} times in step {step} without calling optimizer.step()"
                if iterations == MANY_ITERATIONS:
                    deadline = time.monotonic() + (stall_timeout or math.inf)
                if iterations >= ENDLESS_ITERATIONS and time.monotonic() > deadline:
                    raise RuntimeError(f"{problem}, for longer than stall_timeout. {HOW_TO_ACCUMULATE}")
                if iterations >= self._next_warning:
                    self._next_warning = 4 * iterations
                    log.warning("%s, which alone advances `step`. %s", problem, HOW_TO_ACCUMULATE)
            # Not a list, since some loaders write each batch into the same tensor
            yield step, chain([batch], islice(batches, accumulate - 1)) if accumulate else batch


def _next_after(count: int, batches: Iterator[Any], seconds: float) -> Any:
    """Discard `count` batches, or as many as can be read in this many seconds, and return the next."""
    deadline = time.monotonic() + seconds
    while count > 0 and time.monotonic() < deadline:
        next(batches)
        count -= 1
    return next(batches)
