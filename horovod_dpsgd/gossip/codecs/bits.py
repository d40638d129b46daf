"""Pack booleans into bytes, and compare two learners' packed bits. PyTorch has no operators for either.

Tables do the work, so that only the result has an element for each bit.
"""

from functools import lru_cache

import torch
from torch import Tensor

GATHER_BITS = 0x0102040810204080  # multiplies eight booleans, so that the highest byte has a bit for each


def pack(booleans: Tensor, out: Tensor) -> None:
    """Write booleans [rows, 8 n] to bytes [rows, n]. The booleans are overwritten."""
    words = booleans.view(torch.int64).mul_(GATHER_BITS)
    out.copy_(words.view(torch.uint8)[:, 7::8])


def count_differences(one: Tensor, other: Tensor) -> Tensor:
    """Return how many bits differ in each row of bytes. Rows have an even length of at most 256."""
    words = (one ^ other).view(torch.uint16).int()
    counts = _counts_of_words(one.device).index_select(0, words.flatten())
    return counts.view_as(words).sum(1).int()


class Pairs:
    """Two learners' packed bits, [rows, n] each. The methods return -1, 0 or 1 for each bit, [rows, 8 n] in int8."""

    def __init__(self, own: Tensor, other: Tensor) -> None:
        self._places = own.int().add_(other, alpha=256)
        self._differences, self._agreements = _tables_of_pairs(own.device)

    def differences(self) -> Tensor:
        """Return the other's bits minus the own."""
        return self._look_up(self._differences)

    def agreements(self) -> Tensor:
        """Return 1 where both bits are set, and -1 where neither is."""
        return self._look_up(self._agreements)

    def _look_up(self, table: Tensor) -> Tensor:
        return table.index_select(0, self._places.flatten()).view(torch.int8).view(len(self._places), -1)


@lru_cache
def _bits_of_words() -> Tensor:
    """Return the bits of all numbers below 2^16, [numbers, 16] in int8."""
    numbers = torch.arange(2**16, dtype=torch.int32, device="cpu")
    places = torch.arange(16, dtype=torch.int32, device="cpu")
    return (numbers[:, None] >> places & 1).to(torch.int8)


@lru_cache
def _counts_of_words(device: torch.device) -> Tensor:
    """In float16, since PyTorch copies small integers to int64 before it adds them."""
    return _bits_of_words().sum(1).half().to(device, non_blocking=True)


@lru_cache
def _tables_of_pairs(device: torch.device) -> Tensor:
    """Return the differences and the agreements of all pairs of bytes, each as the eight bytes of an int64."""
    own, other = _bits_of_words().chunk(2, dim=1)
    tables = torch.stack([other - own, other + own - 1])
    return tables.view(torch.int64).flatten(1).to(device, non_blocking=True)
