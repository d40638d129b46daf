"""Notice that a script has changed its weights after they were published as codes, which cannot be compared to them."""

from collections.abc import Sequence

import torch
from torch import Tensor

from horovod_dpsgd.gossip.exchange import ROUNDING
from horovod_dpsgd.pytorch.devices import Readback
from horovod_dpsgd.pytorch.samples import Sample


class LateChanges:
    """Compares a sample of the weights, taken when they were published, with the one at the beginning of `step()`."""

    def __init__(self, weights: Sequence[Tensor]) -> None:
        self._sample = Sample(weights)
        self._published: Tensor | None = None
        self._were_equal: Readback | None = None

    def note_published(self) -> None:
        self._published = self._sample.copy()

    def have_happened(self) -> bool:
        """Return whether the sample has changed. A GPU's answer is that of the previous call, so that nobody waits."""
        published = self._published
        self._published = None
        answer = self._were_equal
        self._were_equal = None
        if published is not None:
            self._were_equal = Readback(_are_close(self._sample.copy(), published))
            if published.is_cpu:
                answer = self._were_equal
                self._were_equal = None
        return answer is not None and not answer.result()


def _are_close(sample: Tensor, other: Tensor) -> Tensor:
    if sample.shape != other.shape or sample.dtype != other.dtype:  # the script has replaced the weights' memory
        return torch.tensor(False, device="cpu")
    change = (sample - other).abs_().sub_(other.abs(), alpha=ROUNDING)
    return ~(change > ROUNDING).any()  # a mask of -inf gives NaN, which counts as unchanged
