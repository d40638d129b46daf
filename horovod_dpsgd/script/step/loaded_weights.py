"""Notice weights that a script loads in the middle of a round of local steps.

An outer optimizer would treat the jump as progress, and a delayed exchange would add a difference between weights that
were discarded. Small changes in every step, such as clipping, are part of training and do not count.
"""

import torch
from torch import Tensor

from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.gossip.exchange import ROUNDING
from horovod_dpsgd.pytorch.samples import Sample
from horovod_dpsgd.script.observer import StepObserver
from horovod_dpsgd.script.step.publishing import REPEAT_WINDOW

JUMP = 0.1  # relative to a tensor's norm: a larger change is a load even if the script changes the tensor often


class WeightLoadDetector(StepObserver):
    """Compares a sample of the weights between steps. The host reads the results once a round."""

    def __init__(self, algorithm: DPSGD) -> None:
        self._algorithm = algorithm

    def note_new_exchange(self) -> None:
        self._sample = Sample(self._algorithm.parameters.parameters)
        self._left: Tensor | None = None
        self._pairs: list[Tensor] = []
        self._changed_at = torch.full((len(self._sample.tensors),), -torch.inf, dtype=torch.float64, device="cpu")

    def end_step(self) -> None:
        self._left = self._sample.read()

    def begin_step(self) -> None:
        """Notify the algorithm of loaded weights, if this step ends a round."""
        algorithm = self._algorithm
        sample = self._sample
        if self._left is not None:
            self._pairs.append(torch.stack([self._left, sample.read()]))
        if not self._pairs or algorithm.topology.exchange(algorithm.step) is None:
            return
        left, found = torch.stack(self._pairs).cpu().unbind(1)
        self._pairs.clear()
        changes = sample.norms(found - left).nan_to_num(torch.inf)
        sizes = sample.norms(found)
        is_changed = changes > ROUNDING * sizes
        is_repeated = (is_changed.sum(0) > 1) | (algorithm.step - self._changed_at <= max(REPEAT_WINDOW, len(changes)))
        is_load = torch.where(is_repeated, changes > JUMP * sizes, is_changed)
        self._changed_at[is_changed.any(0)] = algorithm.step
        if is_load.any():
            loaded = [p for p, was_loaded in zip(sample.tensors, is_load.any(0).tolist(), strict=True) if was_loaded]
            # What is loaded before the weights are published is part of them
            delay = algorithm.settings.mixing_delay
            algorithm.keep_loaded_weights(loaded, are_published=bool(delay and is_load[-delay:].any()))
