"""Read a script's loader from a given position."""

import copy
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from horovod_dpsgd.script.state import registered
from horovod_dpsgd.script.state.data_positions import DataPositions
from horovod_dpsgd.script.warnings import log

MANY_BATCHES = 10_000  # discarding more than these may take long enough to be mistaken for a hang


class Reader:
    """Reads a loader pass after pass, and keeps its iterator between intervals so that no batch comes twice in a pass.

    It begins after the batches that this learner, or its predecessors at its place, have trained on.
    """

    def __init__(self, loader: Any, positions: DataPositions, ranks: int) -> None:
        self.loader, self.positions = loader, positions
        self._width = ranks * (getattr(loader, "batch_size", None) or 1)
        self._batches: Iterator[Any] | None = None
        self._pass = self._taken = 0  # the number of the current pass, and the batches of all passes so far

    def rest_of_pass(self) -> Iterator[Any]:
        with suppress(StopIteration):
            while True:
                self.positions.set_width(self._width)
                # A stream is not skipped after a jump of the step, since partners would wait for that
                is_behind = self._taken < self.positions.own and can_seek(self.loader) and length_of(self.loader)
                with registered.reading_data():
                    if self._batches is None or is_behind:
                        self._batches = self._open() if self._taken and not is_behind else self._seek()
                    batch = next(self._batches)
                self._taken += 1
                yield batch
        self._batches, self._pass = None, self._pass + 1

    def _seek(self) -> Iterator[Any]:
        loader = self.loader
        self._taken = unwanted = self.positions.own
        if _is_function(loader) or not unwanted:
            return self._open()
        if getattr(loader, "next_iter_state", None):  # the script has loaded a state into a StatefulDataLoader
            return iter(loader)
        is_indexed = isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset)
        if (is_indexed or isinstance(loader, Sequence)) and length_of(loader):  # a stream's length is only an estimate
            self._pass, unwanted = divmod(unwanted, len(loader))
            if can_seek(loader):
                return self._open(unwanted)
        if unwanted > MANY_BATCHES:
            log.warning("reading %d batches to skip them. intervals() can take a function that seeks instead", unwanted)
        while True:
            batches = self._open()
            skipped = sum(1 for _ in islice(batches, unwanted))
            if skipped in (0, unwanted):
                return batches
            self._pass, unwanted = self._pass + 1, unwanted - skipped

    def _open(self, first: int = 0) -> Iterator[Any]:
        """Begin the current pass. Its order must depend on its number alone, or a replacement would get another one."""
        loader = self.loader
        parts = [getattr(loader, name, None) for name in ("dataset", "sampler", "batch_sampler")]
        for part in (loader, *parts, getattr(parts[-1], "sampler", None)):
            if self._taken and hasattr(part, "set_epoch"):
                part.set_epoch(self._pass)
        return iter(loader(self._taken) if _is_function(loader) else without_first(first, loader))


def _is_function(loader: Any) -> bool:
    return callable(loader) and not isinstance(loader, Iterable)


def length_of(loader: Any) -> int:
    """Return the number of batches, or 0 for a stream that has no length."""
    try:
        return len(loader)
    except TypeError:
        return 0


def can_seek(loader: Any) -> bool:
    """Return whether batches can be skipped by their indices, without loading them."""
    is_plain = type(loader) is DataLoader and not isinstance(loader.dataset, IterableDataset)
    return (is_plain and loader.batch_sampler is not None) or hasattr(loader, "dpsgd_seek")


def without_first(count: int, loader: Any) -> Iterable[Any]:
    if count and hasattr(loader, "dpsgd_seek"):  # accelerate's
        return iter(loader.dpsgd_seek(count))
    rest: Iterable[Any] = copy.copy(loader) if count else loader
    if count:  # DataLoader refuses these assignments
        vars(rest).update(batch_sampler=islice(loader.batch_sampler, count, None), persistent_workers=False)
    return rest
