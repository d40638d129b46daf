"""Give each tensor a learning rate of its own for one update, by splitting the optimizer's parameter groups."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import torch

Group = dict[str, Any]


class SplitGroups:
    """Splits each of an optimizer's groups into one group per factor, until `restore` is called.

    Tensors with equal factors stay together, so that fused and foreach optimizers still update many in one kernel.

    factors: one for each parameter, in the order of the groups.
    is_decay_scaled: for each group, whether the optimizer multiplies its weight decay by the learning rate. The weight
        decay is then divided by the factor, so that the weights shrink by as much as without it.
    """

    def __init__(
        self, optimizer: torch.optim.Optimizer, factors: Sequence[float], is_decay_scaled: Sequence[bool]
    ) -> None:
        self._list = optimizer.param_groups  # changed in place, because wrappers share it with the optimizer inside
        self._groups = list(self._list)
        self._parts: list[list[Group]] = []
        remaining = iter(factors)
        for group, divides in zip(self._groups, is_decay_scaled, strict=True):
            positions = defaultdict(list)
            for position in range(len(group["params"])):
                positions[next(remaining)].append(position)
            is_unchanged = set(positions) <= {1.0}
            self._parts.append([group] if is_unchanged else [_part(group, *it, divides) for it in positions.items()])
        self._list[:] = [part for parts in self._parts for part in parts]

    def restore(self) -> None:
        """Put the original groups back, with what the optimizer has stored in their parts, such as a step count."""
        self._list[:] = self._groups
        for group, (part, *_) in zip(self._groups, self._parts, strict=True):
            group.update(_shared(part))

    def is_consistent(self) -> bool:
        """Return whether the optimizer has stored the same in all parts of a group, so that `restore` loses nothing."""
        return all(repr(_shared(part)) == repr(_shared(parts[0])) for parts in self._parts for part in parts)


def _shared(part: Group) -> Group:
    return {key: value for key, value in part.items() if key not in ("params", "param_names", "lr", "weight_decay")}


def _part(group: Group, factor: float, positions: list[int], divides_decay: bool) -> Group:
    part = group | {key: [group[key][i] for i in positions] for key in ("params", "param_names") if key in group}
    # A step count in a tensor would otherwise be incremented once for each part
    part |= {key: value.clone() for key, value in _shared(group).items() if isinstance(value, torch.Tensor)}
    part["lr"] = group["lr"] * factor
    if divides_decay:
        part["weight_decay"] = group["weight_decay"] / factor
    return part
