"""Trial steps of a small copy of an optimizer, which show how another library's optimizer updates."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass

import torch
from torch import Tensor

from horovod_dpsgd.algorithms.rescaling.groups import TENSORS, SplitGroups
from horovod_dpsgd.pytorch.optimizers import miniature

LR = 1e-4
ELEMENTS = 1024  # of a tensor: enough for a mean over them to be precise
NARROW = 4  # smaller dimensions are kept, because some optimizers treat such tensors as vectors


@dataclass
class Trial:
    """A small copy of an optimizer, with random weights and at most two tensors of each kind in a parameter group.

    stand_ins: for each parameter of the original optimizer, the position in `weights` of one of its kind.
    """

    optimizer: torch.optim.Optimizer
    weights: list[Tensor]
    stand_ins: list[int]
    generator: torch.Generator

    def draw(self, p: Tensor, std: float) -> Tensor:
        return (std * torch.randn(p.shape, generator=self.generator, device="cpu")).to(p)

    def step(self, gradients: list[Tensor], factors: Sequence[float] = (), keeps_empty: bool = False) -> list[Tensor]:
        """Take a step with a factor on each tensor's learning rate, and return how the weights have moved.

        keeps_empty: let the optimizer see groups without tensors, as it may when it is rescaled.
        """
        before = [p.detach().clone() for p in self.weights]
        for p, gradient in zip(self.weights, gradients, strict=True):
            p.grad = gradient
        groups = self.optimizer.param_groups
        split = SplitGroups(self.optimizer, factors or [1.0] * len(before), [1.0] * len(before))
        groups[:] = [group for group in groups if group["params"] or keeps_empty]
        self.optimizer.step()
        split.restore()
        if not split.is_consistent():
            raise ValueError("it stores values in its parameter groups that depend on the learning rate")
        return [p.detach() - old for p, old in zip(self.weights, before, strict=True)]


@contextmanager
def trial(optimizer: torch.optim.Optimizer, decay: float = 0, min_decay: float = 0) -> Iterator[Trial]:
    """Yield a new trial with this weight decay, and with at least `min_decay` in the groups that have any."""
    run = Trial(miniature(optimizer), [], [], torch.Generator().manual_seed(0))
    for group in run.optimizer.param_groups:
        kinds: dict[str, list[int]] = {}
        kept = []
        for position, p in enumerate(group["params"]):
            wide = [axis for axis, size in enumerate(p.shape) if size >= NARROW][:2]
            side = round(ELEMENTS ** (1 / max(1, len(wide))))
            shape = [side if axis in wide else min(size, NARROW - 1) for axis, size in enumerate(p.shape)]
            similar = kinds.setdefault(f"{shape} {getattr(run.optimizer, 'state', {}).get(p)}", [])
            if len(similar) < 2:
                p.data = run.draw(p.new_empty(shape), 0.05)
                similar.append(len(run.weights))
                run.weights.append(p)
                kept.append(position)
            run.stand_ins.append(similar[0])
        group |= {key: [group[key][i] for i in kept] for key in TENSORS if key in group}
        group["lr"] = torch.full_like(group["lr"], LR) if isinstance(group["lr"], Tensor) else LR
        if "weight_decay" in group:
            group["weight_decay"] = max(decay, min_decay if group["weight_decay"] else 0)
    # Some optimizers round at random, and some compile their step for every shape
    eagerly = torch.compiler.set_stance("force_eager") if hasattr(torch.compiler, "set_stance") else nullcontext()
    with eagerly, torch.random.fork_rng([p.device for p in run.weights[:1] if p.is_cuda]):
        torch.default_generator.manual_seed(0)
        yield run
