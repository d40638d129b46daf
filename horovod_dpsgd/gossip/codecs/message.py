"""The contents of a message of `modulo`, and the difference of the weights that two messages show."""

from __future__ import annotations

import math
from typing import NamedTuple

import torch
from torch import Tensor

from horovod_dpsgd.gossip.codecs.chunks import PADDING
from horovod_dpsgd.gossip.codecs.grids import grid_of

LEVELS = 16  # of a code
WIDENED = 2  # the bit of a probe that says that the scale is a guess from the movement, and not measured
# A weight counts as zero below DEAD_WEIGHT, but that limit is kept between these fractions of the grid. The fine grids
# of a warm-up would otherwise lift dead weights above the limit of each next grid
DEAD_WEIGHT = 5e-7
DEAD_RANGE = 2**-12, 2**-4
FINER_WITH_ZEROS = 0.75  # multiplies the scale: three bits gain more by less rounding than they lose by wrapping
ROUNDING_VARIANCE = 1 / 6  # of k, from rounding both partners' weights
SPARSE_VARIANCE = 1 / 4  # of k. Below it, the few k that are not 0 count the mean absolute difference in grid steps
# The mean of (k / levels)^2 up to which no codes wrap around, and from which k is as good as uniform
UNWRAPPED = 0.035
UNIFORM = 0.075


class Message(NamedTuple):
    """Views of a message, with a row for each chunk. A probe that is not finite marks a chunk that is left out."""

    probes: Tensor
    scales: Tensor
    codes: Tensor
    has_zeros: Tensor  # a copy of the lowest bit of each probe: 1 if the codes of the chunk mark its zeros

    @property
    def is_widened(self) -> Tensor:
        return self.probes.view(torch.int32) & WIDENED > 0

    def to(self, device: torch.device) -> Message:
        return Message(*(part.to(device, non_blocking=True) for part in self))


def dead_marks(values: Tensor, grid: Tensor) -> Tensor:
    """Return a byte for each weight: 1 if it is so far below the grid that it counts as zero, and else 0."""
    least, most = DEAD_RANGE
    limit = torch.maximum(least * grid, (most * grid).clamp_(max=DEAD_WEIGHT))
    # In floats, which a CPU compares several times as fast as it makes booleans
    sizes = (values - PADDING).abs_()
    torch.threshold_(sizes, 0, math.inf)  # padding is not dead
    return sizes.lt_(limit).to(torch.uint8)


def _regridded(message: Message, other: Message) -> Message:
    """Put the chunks that hold only zeros on the other's grid, since their codes are known on any.

    Their own grid has shrunk while nobody trained them, and would not reach the first learner that does.
    """
    is_zero = (message.codes & 0x11).amin(1, keepdim=True) == 0x11
    of_zeros = 0x55 + 0x66 * (other.scales >> 2 & 1)  # twice the offset of that grid, with the mark of a zero
    scales = other.scales.where(is_zero, message.scales)
    codes = of_zeros.where(is_zero, message.codes)
    return message._replace(scales=scales, codes=codes)


def compare(sent: Message, received: Message) -> tuple[Tensor, Tensor]:
    """Return the estimate of y' - y, and the distance that each chunk's grid should suit: NaN if it is left out."""
    own = _regridded(sent, received)
    other = _regridded(received, sent)
    coarser = torch.maximum(*((message.scales >> 2) + message.has_zeros for message in (own, other)))
    own_shift, other_shift = ((coarser - (message.scales >> 2)).clamp_(max=3) for message in (own, other))
    levels = LEVELS >> torch.maximum(own_shift, other_shift)
    codes = (unpacked(other.codes) >> other_shift).sub_(unpacked(own.codes) >> own_shift)
    steps = codes.add_(levels // 2).bitwise_and_(levels - 1).float().sub_(levels // 2)
    variance = steps.square().mean(1, keepdim=True)
    wrapping = torch.where(levels > 2, variance / levels.float().square(), UNIFORM)
    probe = (other.probes - own.probes).abs_()
    above_noise = (1 - ROUNDING_VARIANCE / variance).clamp_(min=0)
    unwrapped = ((UNIFORM - wrapping) / (UNIFORM - UNWRAPPED)).clamp_(0, 1)
    factor = torch.where(probe < math.inf, above_noise * unwrapped * grid_of(coarser), 0)
    steps.masked_fill_(steps == levels / -2, 0)  # half the way round has no sign

    in_steps = (variance - ROUNDING_VARIANCE).clamp_(min=0).sqrt_()
    # The distance may be far smaller than a widened grid
    in_steps = torch.maximum(in_steps, variance.clamp(max=SPARSE_VARIANCE).mul_(math.sqrt(math.pi / 2)))
    in_steps.masked_fill_(levels <= 2, 0)  # such unlike grids have too few bits in common to show anything
    distance = in_steps * grid_of(coarser)
    # Codes that have wrapped around only give a lower bound. The probe gives the magnitude, as after a load. Twice
    # that keeps up with a distance that is still growing, as in a warm-up
    has_wrapped = wrapping > 0.8 * UNIFORM
    distance = torch.where(has_wrapped, 2 * torch.maximum(distance, probe), torch.maximum(distance, probe / 4))
    return steps.mul_(factor), distance * FINER_WITH_ZEROS ** (own.has_zeros | other.has_zeros)


def packed(codes: Tensor) -> Tensor:
    return torch.add(*codes.chunk(2, dim=1), alpha=LEVELS)


def unpacked(codes: Tensor) -> Tensor:
    return torch.cat([codes & (LEVELS - 1), codes >> 4], dim=1)
