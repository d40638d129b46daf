"""Average DPSGD's optimizer state like the weights (`mix_moments`). By default it stays local to each learner.

    m_s,j(t) = sum_k T_t[j,k] m_k(t)      for momentum, and for both moments of Adam, AdamW and LAMB

The optimizer then updates the mixed moments with the local gradient: for Adam m_j(t+1) = beta_1 m_s,j(t) + (1 - beta_1)
g_j. The paper does not say what happens to the moments. Mixing them is an option, and triples the bytes sent for Adam.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import SGD, Adam, AdamW

from horovod_dpsgd.gossip import Exchange
from horovod_dpsgd.lamb import LAMB, first_moments
from horovod_dpsgd.parameters import FlatParameters

# By exact class: subclasses may override anything
MOMENTS = {
    SGD: ("momentum_buffer",),
    Adam: ("exp_avg", "exp_avg_sq"),
    AdamW: ("exp_avg", "exp_avg_sq"),
    LAMB: ("exp_avg", "exp_avg_sq"),
}


class MixedMoments:
    """Mixes the optimizer's moments by an exchange of their own, as if they were the parameters of a model.

    Raises ValueError for optimizers other than SGD, Adam, AdamW and LAMB, and for one that keeps no moments.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, create_exchange: Callable[[FlatParameters], Exchange]) -> None:
        self.optimizer = optimizer
        self._keys: list[tuple[Tensor, str]] = []  # of each moment: its parameter, and its name in the state
        names = MOMENTS.get(type(optimizer), ())
        for group in optimizer.param_groups:
            if not names or group.get("momentum") == 0 or group.get("dampening") or group.get("amsgrad"):
                raise ValueError(f"{type(optimizer).__name__} with these settings has no moments that can be averaged")
            for p in group["params"]:
                if not p.requires_grad:
                    continue
                optimizer.state[p] = _first_state(p, group) | optimizer.state[p]
                for name in names:
                    # Exchanges need the parameter's strides, but torch gives momentum those of the gradient
                    optimizer.state[p][name] = torch.empty_like(p).copy_(optimizer.state[p][name])
                    self._keys.append((p, name))
        self._parameters = FlatParameters(nn.ParameterList(self.optimizer.state[p][name] for p, name in self._keys))
        self.exchange = create_exchange(self._parameters)

    def publish(self) -> None:
        """Let the partners read the moments of this step."""
        self._update_references()
        self.exchange.publish()

    def mix(self) -> None:
        """Replace the moments in the optimizer's state with their averages."""
        self._update_references()
        self.exchange.mix()

    def _update_references(self) -> None:
        """Refer to the current tensors of the optimizer's state, which `load_state_dict` replaces."""
        self._parameters.point_to([self.optimizer.state[p][name].detach() for p, name in self._keys])


def _first_state(p: Tensor, group: dict[str, Any]) -> dict[str, Tensor]:
    """Return the state that the optimizer would give a parameter in its first step."""
    if "momentum" in group:
        return {"momentum_buffer": torch.zeros_like(p)}
    return first_moments(p, bool(group.get("fused")))
