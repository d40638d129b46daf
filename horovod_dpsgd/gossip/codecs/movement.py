"""Measure how far each chunk has moved since its last exchange, to foresee a distance that has outgrown its grid.

A grid knows only the distance at the chunk's last exchange. That says nothing before the first one, and too little in a
warm-up. But partners cannot be much further apart than they have moved. So if a chunk has moved by m, where it usually
moves by u, the squared distance may have grown by 2 (m^2 - u^2). That is an upper limit: partners also move alike. If
they are much closer than u, most of their movement is shared, and their distance grows only in proportion to it.
Otherwise a chunk that has missed a turn, and so has moved twice as far, would get a far too wide grid.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor

SKETCH = 16  # numbers for each chunk, which give its movement to within about a fifth
TOLERANCE = 1.7  # times the usual squared movement. Less than that may be the sketch's error, and the grid has room
FORGETTING = 1 / 2  # of the usual squared movement in an exchange, which is as fast as a grid shrinks
MASKED = -1e9  # and below: attention masks, which would swamp the other weights of their chunk


class Columns(NamedTuple):
    """Views of some rows of `Movement`'s table. Movements are mean squares over a chunk's weights.

    Attributes:
        first: The sketch of the weights at the last exchange.
        latest: The one at the last message, which may not have been answered.
        assumed: The movement before `first` that no exchange has seen.
        usual: The movement between two exchanges.
    """

    first: Tensor
    latest: Tensor
    assumed: Tensor
    usual: Tensor

    @classmethod
    def of(cls, rows: Tensor) -> Columns:
        return cls(*rows.split([SKETCH, SKETCH, 1, 1], dim=1))


class Movement:
    """Follows all chunks of a codec.

    Args:
        chunks: The number of chunks.
        signs: A random sign for each weight of a chunk.

    Attributes:
        is_started: Whether `start` has seen the weights.
    """

    def __init__(self, chunks: int, signs: Tensor) -> None:
        self._signs = signs
        # One tensor, so that a GPU needs few launches. It is made on the host, so that any stream may use it at once
        self._table = torch.zeros(chunks, 2 * SKETCH + 2, dtype=torch.float32, device="cpu").to(signs.device)
        self.is_started = False

    def start(self, run: slice, values: Tensor) -> None:
        """Measure the movement of these chunks from their present `values`."""
        columns = Columns.of(self._table[run])
        columns.first.copy_(self._sketch(values))
        columns.latest.copy_(columns.first)
        self.is_started = True

    def note(self, runs: Sequence[slice], values: Tensor, squares: Tensor) -> Tensor:
        """Note the present values of these chunks, and return by how much their squared distance may have grown.

        The result does not depend on earlier calls, so a resumed learner repeats its message exactly.

        Args:
            squares: Their squared distances at the last exchange.
        """
        with self._changing(runs) as columns:
            columns.latest.copy_(self._sketch(values))
        return self._growth(columns, squares)

    def end_interval(self, runs: Sequence[slice]) -> None:
        """Note that an exchange has measured the distance of these chunks."""
        with self._changing(runs) as columns:
            torch.maximum(self._moved(columns), FORGETTING * columns.usual, out=columns.usual)
            columns.first.copy_(columns.latest)
            columns.assumed.zero_()

    def growth(self, squares: Tensor) -> Tensor:
        """Return the result of `note` for all chunks, as they were last seen."""
        return self._growth(Columns.of(self._table), squares)

    def assume(self, growth: Tensor | float, usual: Tensor | float) -> None:
        """Take a guess of how the squared distances have grown before `start`, and of the usual movement."""
        columns = Columns.of(self._table)
        columns.assumed[:] = growth / 2
        columns.usual[:] = usual

    @contextmanager
    def _changing(self, runs: Sequence[slice]) -> Iterator[Columns]:
        """Yield a copy of the rows of these chunks, and store it afterwards."""
        stored = [self._table[run] for run in runs]
        rows = torch.cat(stored)
        yield Columns.of(rows)
        torch._foreach_copy_(stored, rows.split(list(map(len, stored))))

    def _moved(self, columns: Columns) -> Tensor:
        sums = (columns.latest - columns.first).square_().sum(1, keepdim=True).nan_to_num_(0, 0)
        return sums.div_(len(self._signs)).add_(columns.assumed)

    def _growth(self, columns: Columns, squares: Tensor) -> Tensor:
        excess = self._moved(columns).sub_(columns.usual, alpha=TOLERANCE).clamp_(min=0)
        per_movement = (squares / columns.usual).nan_to_num_(2).clamp_(max=2)
        return excess.mul_(per_movement)

    def _sketch(self, values: Tensor) -> Tensor:
        """Return a random projection, which unlike a sample also finds the few rows that a table has trained."""
        signed = torch.threshold(values, MASKED, 0).mul_(self._signs)
        return signed.view(len(values), -1, SKETCH).sum(1)

    def state_dict(self) -> dict[str, Any]:
        return {"movement": self._table.to("cpu", copy=True)} if self.is_started else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._table.copy_(state["movement"])
        self.is_started = True
