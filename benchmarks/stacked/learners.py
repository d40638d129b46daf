"""Simulated learners, each with an optimizer and a `Rescaler` of its own, as real learners have."""

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor, nn

from horovod_dpsgd.algorithms.rescaling import Rescaler, partners
from horovod_dpsgd.topology import Topology


class RescaledLearners:
    """Updates the weights [n, numel] of n learners in place, as `rescale_updates=True` does.

    split: returns the parameters in a flat vector, as views. options: further arguments of `Rescaler`.
    """

    def __init__(
        self,
        weights: Tensor,
        split: Callable[[Tensor], Iterable[Tensor]],
        make_optimizer: Callable[[nn.Module], torch.optim.Optimizer],
        topology: Topology,
        **options: Any,
    ) -> None:
        self._split, self._topology, n = split, topology, len(weights) / topology.local_steps
        self.models = [nn.ParameterList(split(row)) for row in weights]
        self._optimizers = list(map(make_optimizer, self.models))
        pairs = zip(self._optimizers, self.models, strict=True)
        self._rescalers = [Rescaler(optimizer, model, lambda: n, **options) for optimizer, model in pairs]

    def update(self, step: int, gradients: Tensor, lr: float) -> None:
        sent = [(rescaler.sketch, rescaler.profiles.outgoing) for rescaler in self._rescalers]  # before the step
        learners = zip(self.models, self._optimizers, self._rescalers, gradients, strict=True)
        for model, optimizer, rescaler, row in learners:
            for p, gradient in zip(model, self._split(row), strict=True):
                p.grad = gradient
            optimizer.param_groups[0]["lr"] = lr
            with rescaler.applied():
                optimizer.step()
        for rank, rescaler in enumerate(self._rescalers):
            if rescaler.is_active and (partner := self._topology.partner(step, rank)) is not None:
                sketch, profiles = sent[partner]
                if partners.is_due(self._topology, step):
                    rescaler.compare(sent[rank][0], partners.rounded(sketch))
                if partners.are_profiles_due(self._topology, step):
                    rescaler.profiles.receive(profiles)

    def mix_moments(self, matrix: Tensor) -> None:
        """Multiply the learners' moments by a mixing matrix [n, n]."""
        for states in zip(*(optimizer.state.values() for optimizer in self._optimizers), strict=True):
            for key in states[0].keys() - {"step"}:
                moments = [state[key] for state in states]
                torch._foreach_copy_(moments, torch.tensordot(matrix, torch.stack(moments), 1).unbind())
