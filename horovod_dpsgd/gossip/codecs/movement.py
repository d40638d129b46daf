"""Measure how far each chunk has moved since its last exchange, to foresee a distance that has outgrown its grid.

A grid knows only the distance at the chunk's last exchange. That says nothing before the first one, and too little in a
warm-up. But partners cannot be much further apart than they have moved. So if a chunk has moved by m, where it usually
moves by u, the squared distance may have grown by 2 (m^2 - u^2). That is an upper limit: partners also move alike.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

SKETCH = 16  # numbers for each chunk, which give its movement to within about a fifth
TOLERANCE = 1.7  # times the usual squared movement. Less than that may be the sketch's error, and the grid has room
FORGETTING = 1 / 2  # of the usual squared movement in an exchange, which is as fast as a grid shrinks
MASKED = -1e9  # and below: attention masks, which would swamp the other weights of their chunk


class Movement:
    """Each tensor has a row for each chunk, and movements are mean squares over its weights.

    Args:
        chunks: The number of chunks.
        signs: A random sign for each weight of a chunk.

    Attributes:
        is_started: Whether `start` has seen the weights.
    """

    def __init__(self, chunks: int, signs: Tensor) -> None:
        self._signs = signs
        # One tensor, so that a GPU needs few launches. It is made on the host, so that any stream may use it at once
        self._table = torch.zeros(chunks, SKETCH + 2, dtype=torch.float32, device="cpu").to(signs.device)
        self.is_started = False

    def start(self, run: slice, values: Tensor) -> None:
        """Measure the movement of these chunks from their present `values`."""
        sketch, _, _ = _columns(self._table[run])
        sketch.copy_(self._sketch(values))
        self.is_started = True

    def note(self, runs: Sequence[slice], values: Tensor) -> Tensor:
        """Note the present values of these chunks, and return by how much their squared distance may have grown.

        A second call with the same values changes nothing, so a resumed learner repeats its message exactly.
        """
        stored = [self._table[run] for run in runs]
        rows = torch.cat(stored)
        last, moved, _ = _columns(rows)
        sketch = self._sketch(values)
        moved += (sketch - last).square_().sum(1, keepdim=True).nan_to_num_(0, 0) / len(self._signs)
        last.copy_(sketch)
        torch._foreach_copy_(stored, rows.split(list(map(len, stored))))
        return _growth(rows)

    def end_interval(self, runs: Sequence[slice]) -> None:
        """Note that an exchange has measured the distance of these chunks."""
        stored = [self._table[run] for run in runs]
        rows = torch.cat(stored)
        _, moved, usual = _columns(rows)
        torch.maximum(moved, FORGETTING * usual, out=usual)
        moved.zero_()
        torch._foreach_copy_(stored, rows.split(list(map(len, stored))))

    def growth(self) -> Tensor:
        """Return the result of `note` for all chunks, as they were last seen."""
        return _growth(self._table)

    def assume(self, growth: Tensor | float, usual: Tensor | float) -> None:
        """Replace what is known of all chunks by a guess of their `growth`, and of their usual movement."""
        _, moved, stored_usual = _columns(self._table)
        moved[:] = growth / 2
        stored_usual[:] = usual

    def _sketch(self, values: Tensor) -> Tensor:
        """Return a random projection, which unlike a sample also finds the few rows that a table has trained."""
        signed = torch.threshold(values, MASKED, 0).mul_(self._signs)
        return signed.view(len(values), -1, SKETCH).sum(1)

    def state_dict(self) -> dict[str, Any]:
        return {"movement": self._table.to("cpu", copy=True)} if self.is_started else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._table.copy_(state["movement"])
        self.is_started = True


def _columns(rows: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Return views of the weights' last sketch, their movement since the last exchange, and the usual one."""
    return rows[:, :SKETCH], rows[:, SKETCH : SKETCH + 1], rows[:, SKETCH + 1 :]


def _growth(rows: Tensor) -> Tensor:
    _, moved, usual = _columns(rows)
    return moved.sub(usual, alpha=TOLERANCE).clamp_(min=0).mul_(2)
