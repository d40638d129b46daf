"""Find the float32 copies that some optimizers keep of 16-bit weights (master weights).

Such an optimizer updates its copies, and writes them over the weights. An average of the weights alone would be lost,
so the copies are exchanged instead. Apex, Transformer Engine and custom optimizers keep them in different places,
so they are recognized by their values: rounded to 16 bits, they equal the weights.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

Place = tuple[str, ...]  # the attribute names and keys that lead from an optimizer to a tensor, without indices

SEARCH_STEPS = 20  # many optimizers make their copies in the first step that is not skipped for an overflow
MAX_DEPTH = 12  # of the search, since objects may refer to themselves


class Held(NamedTuple):
    """A tensor that an optimizer holds. parameter: the one whose optimizer state contains it, if any."""

    parameter: Tensor | None
    tensor: Tensor

    def fits(self, p: Tensor) -> bool:
        is_of_another = self.parameter is not None and self.parameter is not p
        return not is_of_another and self.tensor.shape == p.shape and self.tensor.device == p.device


class Masters:
    """The master weights of one optimizer.

    of: each parameter that has a master copy, and the copy, by the parameter's id.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        self._place: Place | None = None
        self.of: dict[int, tuple[Tensor, Tensor]] = {}

    def find(self, parameters: Iterable[Tensor]) -> dict[int, tuple[Tensor, Tensor]]:
        """Return the new value of `of`. The parameters must be as the optimizer has left them."""
        return self._search(parameters)[1]

    def update(self, parameters: Iterable[Tensor]) -> None:
        """Look for copies of these parameters. Once found, the copies are known by their place."""
        self._place, self.of = self._search(parameters)

    def _search(self, parameters: Iterable[Tensor]) -> tuple[Place | None, dict[int, tuple[Tensor, Tensor]]]:
        narrow = [p for p in parameters if is_narrow(p)]
        places: defaultdict[Place, list[Held]] = defaultdict(list)
        for place, held in _tensors(self._optimizer) if narrow else ():
            if held.tensor.dtype in (torch.float32, torch.float64) and self._place in (None, place):
                places[place].append(held)
        for place, candidates in places.items():
            masters = {id(p): (p, master) for p in narrow if (master := self._take(p, candidates)) is not None}
            if len(masters) == len(narrow) or self._place:
                return place, masters
        return self._place, {}

    def _take(self, p: Tensor, candidates: list[Held]) -> Tensor | None:
        """Remove the first tensor that can be the copy of `p` from the candidates, and return it."""
        for index, held in enumerate(candidates):
            if held.fits(p) and (self._place or torch.equal(held.tensor.detach().to(p.dtype), p.detach())):
                return candidates.pop(index).tensor
        return None

    @torch.no_grad()
    def write_back(self, updated: bool) -> None:
        """Copy the averaged master weights to the parameters that the optimizer has not updated."""
        for p, master in self.of.values():
            if not updated or p.grad is None:
                p.copy_(master)


def is_narrow(p: Tensor) -> bool:
    return p.dtype in (torch.bfloat16, torch.float16)


def _tensors(
    thing: Any, place: Place = (), parameter: Tensor | None = None, depth: int = 0
) -> Iterator[tuple[Place, Held]]:
    """Yield all tensors in an optimizer's attributes, in its state, and in the optimizers inside it."""
    if isinstance(thing, Tensor):
        yield place, Held(parameter, thing)
    elif depth < MAX_DEPTH and isinstance(thing, Optimizer | dict):
        for key, value in (thing if isinstance(thing, dict) else vars(thing)).items():
            longer = (*place, key) if isinstance(key, str) else place
            yield from _tensors(value, longer, key if isinstance(key, Tensor) else parameter, depth + 1)
    elif depth < MAX_DEPTH and isinstance(thing, list | tuple):
        for value in thing:
            yield from _tensors(value, place, parameter, depth + 1)
