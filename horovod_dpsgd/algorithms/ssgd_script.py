"""SSGD (eq. 1 of the paper) for a script that has `DecentralizedOptimizer` in it, to compare the two.

w(t+1) = w(t) - alpha mean_j grad L_j(w(t))

DistributedDataParallel averages the gradients of the models under it, during the backward pass. All others are averaged
here, after it: by MPI, gloo or NCCL, whichever connects the learners.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn
from torch.distributed.algorithms.join import Join, Joinable
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd.algorithms.base import Settings
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.topology import Topology


class Nobody(Topology):
    """No learner mixes weights with another: T_t is the identity."""

    name = "none (ssgd)"

    def row(self, step: int, rank: int) -> dict[int, float]:
        return {rank: 1.0}

    def exchange(self, step: int) -> int | None:
        return None


class GradientAveraging(DPSGD):
    """DPSGD that mixes no weights, after a step's gradients have been averaged: the weights stay equal.

    A learner that has no gradient in a step (because it has joined, or its gradients overflowed) adds zeros, and takes
    the same update as the others.
    """

    name = "ssgd"

    def __init__(
        self, optimizer: torch.optim.Optimizer, model: nn.Module, learners: Learners, settings: Settings
    ) -> None:
        self._by_ddp: set[int] = set()  # ids of parameters
        self._batches: Join | None = None
        self._is_updated = False
        super().__init__(
            optimizer,
            model,
            learners,
            Settings(Nobody(learners.size), clip_norm=settings.clip_norm, ahead=settings.ahead),
        )
        self._group = learners.group.duplicate(self.parameters.device)

    def take_ddp(self, models: Sequence[DistributedDataParallel], is_uneven: bool = True) -> None:
        """Leave the averaging of gradients to these models. Only the first call has an effect.

        is_uneven: whether learners may have unequal numbers of batches. Then each forward pass tells those that have
        none left, by two small all-reduces.
        """
        if models and not self._by_ddp:
            self._by_ddp = {id(p) for model in models for p in model.parameters()}
            self._ddp: list[Joinable] = list(models)
            self._batches = Join(self._ddp) if is_uneven else None

    @property
    def sends_gradients_late(self) -> bool:  # type: ignore[override]
        return any(id(p) not in self._by_ddp for p in self.held_parameters())

    @property
    def joins_by_ddp(self) -> bool:  # type: ignore[override]
        return self._batches is not None

    def end_step(self, update: bool = True) -> None:
        if self._is_updated:
            self._is_updated = update = False
        elif self.sends_gradients_late:
            self._average_gradients(update)
            update = True
        else:  # they are equal everywhere: if they are not finite, nobody takes the update
            update = update or self._are_finite()
        super().end_step(update)  # w(t+1) = w(t) - alpha g_a

    @torch.no_grad()
    def _average_gradients(self, has_own: bool) -> None:
        """Overwrite the gradients by g_a = mean_j grad L_j(w(t)); one that no learner has stays None. Collective."""
        averaged = [p for p in self.held_parameters() if p.requires_grad and id(p) not in self._by_ddp]
        if self.learners.size == 1 or not averaged:
            return
        wide = torch.float64 if any(p.dtype == torch.float64 for p in averaged) else torch.float32
        gradients = [p.grad.to_dense() if has_own and p.grad is not None else None for p in averaged]
        numbers = [torch.zeros_like(p) if g is None else g for p, g in zip(averaged, gradients, strict=True)]
        counts = torch.tensor([g is not None for g in gradients])
        total = torch.cat([t.reshape(-1).to(self._group.device, wide) for t in (*numbers, counts)])
        self.learners.wait_until(self._group.all_reduce(total), "the sum of the gradients")
        *sums, counted = total.split([*(p.numel() for p in averaged), len(averaged)])
        for p, part, count in zip(averaged, sums, counted.tolist(), strict=True):
            if count and (p.grad is None or p.grad.is_sparse):
                p.grad = torch.empty_like(p)
            if count and p.grad is not None:
                p.grad.copy_((part / self.learners.size).view(p.shape))

    def _are_finite(self) -> bool:
        return all(bool(p.grad.isfinite().all()) for p in self.held_parameters() if p.grad is not None)

    def closure(self, closure: Callable[[], Any]) -> Callable[[], Any]:
        """Return a closure that gives the mean loss, and leaves mean gradients. Collective."""

        def mean() -> Any:
            with torch.enable_grad():
                loss = closure()
            if self.sends_gradients_late:
                self._average_gradients(True)
            return self.learners.mean(torch.as_tensor(loss).detach())

        self._is_updated = True
        return mean

    def join(self) -> None:
        """Return when all have the weights of one that had the most batches, whose state `catch_up` gives them."""
        if self._batches is not None:
            self._batches.__exit__(None, None, None)

    def catch_up(self) -> int:
        """See `join`. Returns how many steps this learner had no batches for. Collective."""
        steps = self.learners.gather(self.step)
        most = max(steps)
        state = self.learners.broadcast(self.optimizer.state_dict()["state"], steps.index(most))
        missed = most - self.step
        if missed:
            self.optimizer.load_state_dict(self.optimizer.state_dict() | {"state": state})
            self.go_on(most)
        return missed

    def close(self) -> None:
        super().close()
        self._group.free()
        if self._batches is not None:
            Join(self._ddp, enable=False)
