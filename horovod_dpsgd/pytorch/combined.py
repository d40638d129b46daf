"""Several optimizers behind the interface of one."""

from collections.abc import Callable, Sequence
from types import MappingProxyType
from typing import Any

import torch
from torch.optim import Optimizer

from horovod_dpsgd.pytorch.optimizers import parameters_of


class CombinedOptimizer(Optimizer):
    """Lets optimizers of different parameters, such as Muon and AdamW, share one exchange and one step count.

    The groups and the state stay in these members, so a scheduler may be attached to one of them or to the whole.
    """

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        held = [p for member in optimizers for p in set(parameters_of(member))]
        if len(set(held)) < len(held):
            raise ValueError("some parameters appear in more than one optimizer of the list")
        if any(isinstance(member, torch.optim.LBFGS) or hasattr(member, "eval") for member in optimizers):
            raise ValueError("LBFGS and schedule-free optimizers cannot be in a list with other optimizers")
        self.optimizers = list(optimizers)
        # Schedulers look here for the options that every group has
        common = set.intersection(*(set(member.defaults) for member in optimizers))
        # Unlike the base class's constructor, this sets up the hooks without making groups and a state
        self.__setstate__({"defaults": {key: optimizers[0].defaults[key] for key in common}})

    def __getstate__(self) -> dict[str, Any]:
        return {"defaults": self.defaults, "optimizers": self.optimizers}

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        return [group for member in self.optimizers for group in member.param_groups]

    @property
    def state(self) -> Any:  # type: ignore[override]
        return MappingProxyType({p: values for member in self.optimizers for p, values in member.state.items()})

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        raise TypeError("call add_param_group() on the optimizer of the list that is to update these parameters")

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        with torch.enable_grad():
            loss = closure() if closure else None
        for member in self.optimizers:
            member.step()
        return loss

    def state_dict(self) -> dict[str, Any]:
        """Return a state dict in PyTorch's format. What members save beyond that format is under "extras"."""
        state: dict[int, Any] = {}
        groups = []
        extras = []
        first = 0
        for member in self.optimizers:
            own = dict(member.state_dict())
            groups += [group | {"params": [first + k for k in group["params"]]} for group in own.pop("param_groups")]
            state |= {first + k: values for k, values in own["state"].items() if isinstance(k, int)}
            extras.append(own | {"state": {k: value for k, value in own["state"].items() if not isinstance(k, int)}})
            first += len(parameters_of(member))
        has_extras = any(extra != {"state": {}} for extra in extras)
        return {"state": state, "param_groups": groups} | ({"extras": extras} if has_extras else {})

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        if len(state_dict["param_groups"]) != len(self.param_groups):
            raise ValueError("the loaded state dict has a different number of parameter groups")
        saved = state_dict["state"]
        remaining = iter(state_dict["param_groups"])
        extras = state_dict.get("extras", [{"state": {}}] * len(self.optimizers))
        for member, extra in zip(self.optimizers, extras, strict=True):
            groups = [next(remaining) for _ in member.param_groups]
            numbers = {key: k for k, key in enumerate(key for group in groups for key in group["params"])}
            groups = [group | {"params": [numbers[key] for key in group["params"]]} for group in groups]
            state = extra["state"] | {k: saved[key] for key, k in numbers.items() if key in saved}
            member.load_state_dict(extra | {"state": state, "param_groups": groups})


def members_of(optimizer: Optimizer) -> list[Optimizer]:
    """Return the optimizers that a `CombinedOptimizer` holds. Any other optimizer is its own only member."""
    return optimizer.optimizers if isinstance(optimizer, CombinedOptimizer) else [optimizer]
