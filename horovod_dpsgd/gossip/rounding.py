"""Round averages of bfloat16 and float16 weights so that the learners' sum is kept.

The mean of two neighbouring 16-bit numbers is a tie. If both partners rounded it to the even one, they would erase a
step of one unit in the last place. Such steps are all the progress of an optimizer that collects small updates by Kahan
summation or stochastic rounding. So one partner rounds, and the other takes the rest of their sum. Learners that all
take the same mean round it up or down in the right proportion. Their weights may then differ in the last place.
"""

import torch
from torch import Tensor

from horovod_dpsgd.parameters import FlatParameters, memcmp, scratch_elements

EXPONENT_BITS = 0x7F800000  # of a float32
GOLDEN_RATIO = (5**0.5 - 1) / 2
MARGIN = 1 / 16  # keeps thresholds away from the values that a mean can have, which float32 only approximates


class Rounding:
    """Works on flat buffers of the parameters, or on their parts from the element `start` on.

    is_needed: whether any parameter has 16 bits.
    """

    def __init__(self, parameters: FlatParameters) -> None:
        self._dtype = parameters.dtype
        self._scratch = scratch_elements(parameters.nbytes // 2, torch.float32)
        self._ranges: list[tuple[int, int, torch.dtype]] = []  # of consecutive parameters with the same 16-bit dtype
        stops = [*parameters.offsets[1:], parameters.numel]
        for p, start, stop in zip(parameters.parameters, parameters.offsets, stops, strict=True):
            if p.dtype.itemsize == 2:
                if self._ranges and self._ranges[-1][1:] == (start, p.dtype):
                    start = self._ranges.pop()[0]
                self._ranges.append((start, stop, p.dtype))
        self.is_needed = bool(self._ranges)

    def change(
        self, own: Tensor, other: Tensor, share: float, is_first: bool, start: int = 0, overwrites: bool = False
    ) -> Tensor:
        """Return share x (other - own), rounded so that the first partner's new weights fit their dtype.

        The other partner gets the opposite. Its new weights may need rounding, mostly where the two are far apart.
        The result is 0 where one of the two is not finite. is_first: true on exactly one of the partners.
        overwrites: whether the result may take the memory of `own` or `other`.
        """
        first, second = (t.to(self._dtype) for t in ((own, other) if is_first else (other, own)))
        mixed = torch.lerp(first, second, share, out=second if overwrites else None)
        for part, dtype in self._parts(mixed, start):
            part.copy_(part.to(dtype))
        minuend, subtrahend = (mixed, first) if is_first else (first, mixed)
        return torch.sub(minuend, subtrahend, out=mixed).nan_to_num_(0, 0, 0)

    def round_mean_(self, mean: Tensor, threshold: float, start: int = 0) -> Tensor:
        """Round a mean of at least 32 bits in place. threshold: see `group_threshold`."""
        for part, dtype in self._parts(mean, start):
            info = torch.finfo(dtype)
            unit = (part.float().view(torch.int32) & EXPONENT_BITS).view(torch.float32)
            # The lower limit keeps units of bfloat16 from being denormal, which a processor may take for zero
            unit.clamp_(max(info.tiny, 2.0**-100), 2.0**127).mul_(info.eps)
            part.div_(unit).add_(1 - threshold).floor_().mul_(unit)
        return mean

    def _parts(self, values: Tensor, start: int) -> list[tuple[Tensor, torch.dtype]]:
        """Return the parts of `values` that are more precise than their parameters, with the parameters' dtype."""
        return [
            (part, dtype)
            for first, stop, dtype in self._ranges
            if dtype != values.dtype and first < start + len(values) and start < stop
            for part in values[max(0, first - start) : stop - start].split(self._scratch)
        ]


def group_threshold(member: int, members: int, exchange: int) -> float:
    """Return from which fraction of the last place one of the `members` that take the same mean rounds it up.

    Evenly spaced thresholds keep the members' sum (Hermite's identity). They move in each exchange, so that rounding is
    unbiased also if the members' values differ.
    """
    phase = min(max(exchange * GOLDEN_RATIO % 1, MARGIN), 1 - MARGIN)
    return ((member + exchange) % members + phase) / members


def comes_first(own: Tensor, other: Tensor) -> bool:
    """Return `is_first` for two partners that know nothing but each other's message."""
    own = own.cpu()
    other = other.cpu()
    return bool(memcmp(own.data_ptr(), other.data_ptr(), own.nbytes) < 0)
