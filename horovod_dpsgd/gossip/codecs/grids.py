"""The scale of a chunk: a byte that stands for the distance 2^(scale / 4 + FINEST) between partners.

The chunk's grid is the next lower power of two.
"""

import math

import torch
from torch import Tensor

FINEST = -44
FIRST_SCALE = 96  # of a chunk whose distance has not been measured
STEPS_PER_DISTANCE = 1.05  # the partners' root mean square difference over the scale. At 3 grid steps codes wrap


def first_scales(chunks: int, device: torch.device) -> Tensor:
    # A copy from the host is complete when it returns, unlike a kernel. So any stream may use it at once
    return torch.full((chunks, 1), FIRST_SCALE, dtype=torch.uint8, device="cpu").to(device)


def next_scales(scales: Tensor, distance: Tensor) -> Tensor:
    """Return the scales that suit the distance, but shrink them by only half a bit, or a tenth of their excess."""
    wanted = (distance / STEPS_PER_DISTANCE).log2_().sub_(FINEST).mul_(4).clamp_(min=0)
    wanted = torch.where(distance < math.inf, wanted, scales)
    least = scales - ((scales - wanted) / 10).clamp_(min=2)
    return torch.maximum(wanted, least).round_().clamp_(max=255).to(torch.uint8)


def widened(squares: Tensor, growth: Tensor) -> Tensor:
    """Return the scales for squared distances that have grown by so much."""
    octaves = (squares + growth).log2_()
    return octaves.mul_(2).sub_(4 * FINEST).round_().clamp_(0, 255).to(torch.uint8)


def distance_of(scales: Tensor) -> Tensor:
    return 2 ** (scales / 4 + FINEST)


def measured_squares(scales: Tensor) -> Tensor:
    """Return the squared distances, with 0 for the chunks that have not been exchanged."""
    return distance_of(scales).square_().masked_fill_(scales == FIRST_SCALE, 0)


def grid_of(exponents: Tensor) -> Tensor:
    """Return 2^(exponents + FINEST) exactly, from the bits of a float32."""
    return ((exponents.int() + FINEST + 127) << 23).view(torch.float32)
