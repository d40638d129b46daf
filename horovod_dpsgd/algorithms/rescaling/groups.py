"""Give each tensor its own learning rate and beta_2 for one update, by splitting the optimizer's parameter groups."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from horovod_dpsgd.pytorch.tensors import version

Group = dict[str, Any]
PER_TENSOR_KEYS = ("params", "param_names")  # the keys of a group that have an entry for each tensor
RATE_KEYS = ("lr", "weight_decay")

_self_scheduling: set[type] = set()  # optimizer classes whose step has changed RATE_KEYS, in a trial or since


class LongerHorizon(NamedTuple):
    """The beta_2 to use instead of the script's.

    Attributes:
        beta: That beta_2.
        correction: Multiplies the learning rate and eps, so that Adam's bias correction stays that of the script's.
    """

    beta: float
    correction: float


Adjustment = tuple[float, float, LongerHorizon | None]  # a parameter's factor, divisor and horizon


class SplitGroups:
    """Splits each of an optimizer's groups into one group per factor, until `restore` is called.

    Tensors with equal factors stay together, so that fused and foreach optimizers still update many in one kernel.
    A group's first part takes its place, and the others are appended. `state_dict()`, which a signal handler may call
    at any time, returns the script's groups.

    Optimizers get no empty part, since many read `group["params"][0]`. The exception is one that schedules its own
    learning rate: it needs the part with the factor 1, to change the script's value there.

    Args:
        optimizer: The optimizer whose `param_groups` are split.
        factors: Multiply the learning rates. There is one for each parameter, in the order of the groups.
        divisors: Divide each parameter's weight decay, for optimizers that multiply it by the learning rate.
        horizons: One for each parameter, or None where the script's beta_2 stays. Only for PyTorch's own optimizers.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        factors: Sequence[float],
        divisors: Sequence[float],
        horizons: Sequence[LongerHorizon | None] = (),
    ) -> None:
        self._optimizer = optimizer
        self._list = optimizer.param_groups  # changed in place, because wrappers share it with the optimizer inside
        self._groups = list(self._list)
        self._has_horizons = any(horizons)
        adjustments = zip(factors, divisors, horizons or [None] * len(factors), strict=True)
        self._parts = [_split(group, adjustments) for group in self._groups]

        self._has_patched = "state_dict" not in vars(optimizer)
        if self._has_patched:
            vars(optimizer)["state_dict"] = lambda *args, **kwargs: self._unsplit(optimizer).state_dict(*args, **kwargs)

        keeps_empty = type(optimizer) in _self_scheduling
        self._given = []  # for each group, the parts that the optimizer sees
        for parts in self._parts:
            given = [part for part in parts if part["params"] or keeps_empty]
            self._given.append(given or parts)
        first_parts = [given[0] for given in self._given]
        other_parts = [part for given in self._given for part in given[1:]]
        self._rates = [{key: _with_version(first.get(key)) for key in RATE_KEYS} for first in first_parts]
        self._list[:] = first_parts + other_parts

    def restore(self) -> None:
        """Put the original groups back, with what the optimizer has stored in their parts, such as a step count."""
        self._list[:] = self._groups + self._list[sum(map(len, self._given)) :]  # the step may have added groups
        if self._has_patched:
            del vars(self._optimizer)["state_dict"]
        for group, parts, (first, *_), rates in zip(self._groups, self._parts, self._given, self._rates, strict=True):
            for key, (rate, writes) in rates.items():
                if first.get(key) is not rate or _with_version(rate)[1] != writes:
                    _self_scheduling.add(type(self._optimizer))
                    if first is not parts[0] and first[key] is not rate and rate:  # later than its trial has shown
                        parts[0][key] = group[key] * (first[key] / rate)
            stored = _shared(_main(parts))
            if self._has_horizons:  # the values of a `LongerHorizon` must not replace the script's
                stored.pop("betas", None)
                stored.pop("eps", None)
            for key, value in stored.items():
                if isinstance(value, Tensor) or key not in group or value is not group[key]:
                    parts[0][key] = value
            group.update({key: value for key, value in parts[0].items() if key not in PER_TENSOR_KEYS})

    def is_consistent(self) -> bool:
        """Return whether the optimizer has stored the same in all parts of a group, so that `restore` loses nothing."""
        return all(len({repr(_shared(part)) for part in parts if part["params"]}) <= 1 for parts in self._parts)

    def _unsplit(self, optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
        """Return a shallow copy of the optimizer, and of those inside it, that has the original groups."""
        view = object.__new__(type(optimizer))
        for name, value in vars(optimizer).items():
            if isinstance(value, torch.optim.Optimizer) and value is not self._optimizer:
                value = self._unsplit(value)
            if name != "state_dict":
                vars(view)[name] = self._groups if value is self._list else value
        return view


def _split(group: Group, adjustments: Iterator[Adjustment]) -> list[Group]:
    """Take an adjustment for each of the group's parameters, and return a part for each distinct one.

    The first part is that of the parameters that need none. It may be empty.
    """
    positions: dict[Adjustment, list[int]] = defaultdict(list)
    positions[1.0, 1.0, None] = []
    for position in range(len(group["params"])):
        positions[next(adjustments)].append(position)
    if len(positions) == 1:
        return [group]

    parts = [_part(group, *adjustment, members) for adjustment, members in positions.items()]
    # Only one part has the script's own tensors. A step count in one would otherwise be incremented for each part.
    main = _main(parts)
    for part in parts:
        if part is not main:
            part |= {key: value.clone() for key, value in _shared(part).items() if isinstance(value, Tensor)}
    return parts


def _main(parts: list[Group]) -> Group:
    """Return the first part that has parameters. A step may skip an empty one."""
    return next((part for part in parts if part["params"]), parts[0])


def _with_version(value: Any) -> tuple[Any, int]:
    return value, version(value) if isinstance(value, Tensor) else 0


def _shared(part: Group) -> Group:
    """Return the entries that all parts of a group have in common."""
    return {key: value for key, value in part.items() if key not in (*PER_TENSOR_KEYS, *RATE_KEYS)}


def _part(group: Group, factor: float, divisor: float, horizon: LongerHorizon | None, positions: list[int]) -> Group:
    part = group | {key: [group[key][i] for i in positions] for key in PER_TENSOR_KEYS if key in group}
    if horizon:
        part |= {"betas": (group["betas"][0], horizon.beta), "eps": group["eps"] * horizon.correction}
        factor *= horizon.correction
    if factor != 1:  # a learning rate that is a tensor stays the same object
        part["lr"] = group["lr"] * factor
    if divisor != 1:
        part["weight_decay"] = group["weight_decay"] / divisor
    return part
