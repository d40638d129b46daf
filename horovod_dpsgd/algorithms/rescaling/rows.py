"""Correct what a learner updates only in some steps: a task's head, an expert, or a row of a sparse embedding table.

An optimizer moves it by a normalized step whenever it has a gradient. If another learner then has one too with
probability p, DDP moves it K = (1 - (1 - p)^n) / p times as often, each time by the mean gradient of n / K learners.
So its factor is K times that for n / K learners: about n if it is rare. Rows are corrected after the update.
"""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor

from horovod_dpsgd.algorithms.rescaling.groups import Group

POPULARITY_JUMP = 4  # a row whose last gaps suggest this many times its long-term rate has become popular


def update_rate_ratio(chance: Tensor, n: float) -> Tensor:
    """Return K for each p in `chance`."""
    chance = chance.clamp(1e-9, 1)
    return (1 - (1 - chance) ** n) / chance


class Fractions(NamedTuple):
    """The parts of a table's squared gradient that do not average out among learners."""

    signal: float = 1.0
    shared_noise: float = 0.0


@dataclass
class RareRows:
    """Corrects the update of each row of a sparse embedding table by how often that row has a gradient.

    The dictionaries are keyed by the position of a table among the optimizer's parameters.

    Attributes:
        hits: How many of the `updates` had each row.
        fractions: The parts of the table's gradient that do not average out.
        recent: The last update that had each row, and a short average of the gaps between such updates, [rows, 2]. Both
            are 0 while they are unknown.
    """

    hits: dict[int, Tensor] = field(default_factory=dict)
    updates: int = 0
    fractions: dict[int, Fractions] = field(default_factory=dict)
    recent: dict[int, Tensor] = field(default_factory=dict)
    _noted: list[tuple[Tensor, Tensor, Tensor, Tensor]] = field(default_factory=list)

    @torch.no_grad()
    def before_update(self, tables: dict[int, tuple[Tensor, Group, float]], n: float) -> None:
        """Note the weights and factors of the rows that have a gradient.

        Args:
            tables: By position, each table with its parameter group and the factor that its learning rate has already.
            n: The number of learners.
        """
        for i, (p, group, factor) in tables.items():
            assert p.grad is not None
            known = self.hits.get(i, torch.zeros(0, dtype=torch.int32)).to(p.device)
            self.hits[i] = known if len(known) == len(p) else torch.nn.functional.pad(known, (0, len(p) - len(known)))
            rows = p.grad.coalesce().indices()[0].unique()
            hits = self.hits[i][rows].double()
            self.hits[i][rows] += 1
            signal, shared_noise = self.fractions.get(i, Fractions())
            independent = n / (1 + shared_noise * (n - 1))  # learners that have the same rows count as one
            chance = (hits / max(1, self.updates)).clamp(1e-9, 1)
            lately = self._recent_rate(i, p, rows)
            chance = torch.where(lately > POPULARITY_JUMP * chance, lately, chance)
            rate_ratio = update_rate_ratio(chance, independent)
            row_signal = (signal / chance).clamp(max=1)  # in the steps that have the row
            wanted = rate_ratio * (row_signal + (1 - row_signal) * rate_ratio / independent).rsqrt()
            wanted *= _length(group, rate_ratio * (hits + 0.5) + 0.5) / _length(group, hits + 1)
            row_factors = (wanted / factor).to(p).view(-1, *[1] * (p.dim() - 1))
            self._noted.append((p, rows, p[rows], row_factors))
        self.updates += 1

    def _recent_rate(self, position: int, p: Tensor, rows: Tensor) -> Tensor:
        """Note that these rows have a gradient, and return how often they had one lately. That is 0 for a new row."""
        known = self.recent.get(position, torch.zeros(0, 2, dtype=torch.int32)).to(p.device)
        recent = known if len(known) == len(p) else torch.nn.functional.pad(known, (0, 0, 0, len(p) - len(known)))
        last_update, average = recent[rows].double().T
        gap = torch.where(last_update > 0, self.updates + 1 - last_update, 0)
        average = torch.where(average > 0, (average * gap).sqrt(), gap)  # a geometric mean soon forgets a long gap
        recent[rows] = torch.stack([torch.full_like(gap, self.updates + 1), average.round()], 1).to(recent)
        self.recent[position] = recent
        return torch.where(average > 0, 1 / average, 0)

    def state_dict(self) -> dict[str, Any]:
        fractions = {i: list(each) for i, each in self.fractions.items()}
        return {"hits": self.hits, "updates": self.updates, "shares": fractions, "recent": self.recent}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.hits = state["hits"]
        self.updates = state["updates"]
        self.recent = state["recent"]
        self.fractions = {i: Fractions(*each) for i, each in state["shares"].items()}

    @torch.no_grad()
    def after_update(self) -> None:
        """Multiply the change of each noted row by its factor."""
        while self._noted:
            p, rows, before, factors = self._noted.pop()
            p[rows] = before.lerp(p[rows], factors)


def _length(group: Group, k: Tensor) -> Tensor:
    """Return the relative length of a row's k-th step. SparseAdam does not correct a row's moments for their start."""
    if "betas" not in group:
        return k.rsqrt()
    return (1 - group["betas"][0] ** k) / (1 - group["betas"][1] ** k).sqrt()
