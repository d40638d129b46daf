"""Find the float32 copies that some optimizers keep of 16-bit weights (master weights).

Such an optimizer updates its copies, and writes them over the weights. An average of the weights alone would be lost,
so the copies are exchanged instead. Apex, Transformer Engine and custom optimizers keep them in different places,
so they are recognized by their values: rounded to 16 bits, they equal the weights.
"""

from collections import defaultdict
from collections.abc import Iterable

import torch
from torch import Tensor
from torch.optim import Optimizer

from horovod_dpsgd.pytorch.combined import members_of
from horovod_dpsgd.pytorch.optimizers import Place, parameters_of, tensors_in

SEARCH_STEPS = 20  # many optimizers make their copies in the first step that is not skipped for an overflow


class Masters:
    """The master weights of one optimizer.

    Attributes:
        of: For the id of each parameter that has a master copy, that parameter and the copy.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        self._places: dict[Optimizer, Place] = {}  # each member of a list may keep its copies elsewhere
        self.of: dict[int, tuple[Tensor, Tensor]] = {}

    def update(self, parameters: Iterable[Tensor]) -> None:
        """Look for copies of these parameters. Once found, the copies are known by their place."""
        self._places, self.of = self.find(parameters)

    def find(self, parameters: Iterable[Tensor]) -> tuple[dict[Optimizer, Place], dict[int, tuple[Tensor, Tensor]]]:
        """Return the copies' places, and the new `of`. The parameters must be as the optimizer has left them."""
        all_narrow = list(filter(is_narrow, parameters))
        places = dict(self._places)
        found: dict[int, tuple[Tensor, Tensor]] = {}
        for member in members_of(self._optimizer):
            held = set(parameters_of(member))
            known = places.get(member)
            narrow = [p for p in all_narrow if p in held]
            if not narrow:
                continue
            by_place: defaultdict[Place, list[tuple[Tensor | None, Tensor]]] = defaultdict(list)
            for place, owner, t in tensors_in(member):
                if t.dtype in (torch.float32, torch.float64) and known in (None, place):
                    by_place[place].append((owner, t))
            for place, candidates in by_place.items():
                pairs = ((p, self._take(p, candidates, bool(known))) for p in narrow)
                masters = {id(p): (p, master) for p, master in pairs if master is not None}
                if len(masters) == len(narrow) or known:
                    places[member] = place
                    found |= masters
                    break
        return places, found

    def _take(self, p: Tensor, candidates: list[tuple[Tensor | None, Tensor]], is_known: bool) -> Tensor | None:
        """Remove the first of the pairs (owner, tensor) that can be the copy of `p`, and return its tensor."""
        for index, (owner, t) in enumerate(candidates):
            fits = (owner is None or owner is p) and t.shape == p.shape and t.device == p.device
            if fits and (is_known or torch.equal(t.detach().to(p.dtype), p.detach())):
                return candidates.pop(index)[1]
        return None

    @torch.no_grad()
    def write_back(self, updated: bool) -> None:
        """Copy the averaged master weights to the parameters that the optimizer has not updated."""
        for p, master in self.of.values():
            if not updated or p.grad is None:
                p.copy_(master)


def is_narrow(p: Tensor) -> bool:
    """Return whether a parameter has 16 bits, so that an optimizer may keep a master copy of it."""
    return p.dtype in (torch.bfloat16, torch.float16)
