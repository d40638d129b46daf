"""Run an outer optimizer over local steps: SGD with Nesterov momentum on the change of each round (DiLoCo, NoLoCo).

    d_j = x_j - sum_k T_s[j,k] w_k        x_j: weights at the start of the round; w_k: weights after H local steps
    v_j <- mu v_j + d_j                   x_j <- x_j - eta (d_j + mu v_j)        w_j <- x_j

With `complete` this is DiLoCo (Douillard et al. 2023, arXiv 2311.08105). With `matching` it is nearly NoLoCo
(Kolehmainen et al. 2025, arXiv 2506.10911), which has a separate coefficient for the difference from the partner. With
eta = 1 and mu = 0 the outer optimizer changes nothing.
"""

from typing import Any

import torch
from torch import Tensor

from horovod_dpsgd.algorithms.base import Outer, copy_state
from horovod_dpsgd.parameters import FlatParameters
from horovod_dpsgd.pytorch.state import own_names


class OuterUpdate:
    """The outer optimizer of one learner. Its state is twice the size of the model.

    Attributes:
        loaded: The weights that the script has replaced in this round. They start again from where they are.
    """

    def __init__(self, outer: Outer, parameters: FlatParameters) -> None:
        self.outer = outer
        self.loaded: list[Tensor] = []
        self.restart(parameters)

    @torch.no_grad()
    def restart(self, parameters: FlatParameters) -> None:
        """Begin the first round with the current weights, and without momentum."""
        self._weights = parameters.parameters
        self._names = parameters.names
        self._starts = [p.detach().clone() for p in self._weights]  # x_j
        self._optimizer = torch.optim.SGD(
            self._starts, self.outer.lr, self.outer.momentum, nesterov=self.outer.momentum > 0
        )

    @torch.no_grad()
    def set_parameters(self, parameters: FlatParameters) -> None:
        """Continue with more parameters. The first round of the new ones begins with their current weights."""
        known = dict(zip(self._weights, self._starts, strict=True))
        state = self._optimizer.state
        known = {p: start for p, start in known.items() if (p.shape, p.dtype) == (start.shape, start.dtype)}
        self.restart(parameters)
        self._starts[:] = [known.get(p, start) for p, start in zip(self._weights, self._starts, strict=True)]
        self._optimizer.param_groups[0]["params"] = self._starts
        self._optimizer.state.update({start: state[start] for start in self._starts if start in state})

    @torch.no_grad()
    def step(self) -> None:
        """Apply the outer update at the end of a round, when the weights are mixed."""
        replaced = set(map(id, self.loaded))
        self.loaded = []
        for start, weights in zip(self._starts, self._weights, strict=True):
            if id(weights) in replaced:
                start.copy_(weights)
                self._optimizer.state.pop(start, None)
            else:
                start.grad = (start - weights).masked_fill_(start == weights, 0)  # a weight of -inf has not moved
        self._optimizer.step()
        torch._foreach_copy_(list(self._weights), self._starts)
        self._optimizer.zero_grad()

    def state_dict(self) -> dict[str, Any]:
        state = {"names": self._names, "starts": self._starts, "optimizer": self._optimizer.state_dict()}
        return dict(copy_state(state))

    @torch.no_grad()
    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of `state_dict`. Parameters that it lacks begin from their current weights."""
        saved = copy_state(state["optimizer"])
        names = own_names(state["names"] or self._names, self._names).values()  # without names, by their order
        places = {name: place for place, name in enumerate(names)}
        known = {index: places[name] for index, name in enumerate(self._names) if name in places}
        for index, place in known.items():
            self._starts[index].copy_(state["starts"][place])
        saved["state"] = {index: saved["state"][place] for index, place in known.items() if place in saved["state"]}
        saved["param_groups"][0]["params"] = list(range(len(self._starts)))
        self._optimizer.load_state_dict(saved)
