"""Divide a message among the tensors, so that the urgent ones are averaged more often.

A tensor's drift between two averages costs loss in proportion to urgency^2 / rate. For a fixed number of bytes the sum
is least if each rate is proportional to its urgency. Tensors whose rates lie within a factor of two form a class, and
each class gets a fixed number of the chunks in every message. Even shares are a single class.

Partners must find the same classes on any processor, so this uses only arithmetic that IEEE 754 defines to the bit.
"""

import math
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

LEAST_RATE = 1 / 4  # of the even one, since a tensor may become urgent before the next plan
CHUNKS_PER_CLASS = 8  # in a message, on average. With fewer, rounding to whole chunks costs more than a plan gains
BISECTIONS = 40


class WeightClass(NamedTuple):
    """Tensors that are averaged at the same rate.

    Attributes:
        groups: The indices of its tensors, for each of the optimizer's groups.
        chunks: How many chunks they fill.
        sent: How many of these a message holds.
    """

    groups: list[list[int]]
    chunks: int
    sent: int

    @property
    def interval(self) -> float:
        """The exchanges from one average of a weight to the next."""
        return self.chunks / self.sent


def divide(
    sizes: Sequence[int], groups: Sequence[int], length: int, count: int, urgencies: Sequence[float] | None = None
) -> list[WeightClass]:
    """Return the classes, which together send `count` chunks of `length` weights, or all chunks if these are fewer.

    Args:
        sizes: The number of weights of each tensor.
        groups: The optimizer's group of each tensor. No chunk spans two.
        urgencies: For each tensor, a number of 0 or more. None gives even shares.
    """
    rates = _rates(sizes, urgencies, count * length) if urgencies else [1.0] * len(sizes)
    classes = []
    wanted = []
    for members in _by_rate(sizes, rates, max(1, count // CHUNKS_PER_CLASS)):
        by_group = _grouped(members, [groups[index] for index in members])
        chunks = sum(math.ceil(sum(sizes[index] for index in group) / length) for group in by_group)
        mean_rate = math.fsum(rates[index] * sizes[index] for index in members) / sum(sizes[index] for index in members)
        classes.append(WeightClass(by_group, chunks, 1))
        wanted.append(mean_rate * chunks)
    counts = _apportion(count, wanted, [each.chunks for each in classes])
    return [each._replace(sent=sent) for each, sent in zip(classes, counts, strict=True)]


def _rates(sizes: Sequence[int], urgencies: Sequence[float], budget: int) -> list[float]:
    """Return the fraction of each tensor that an exchange averages, so that it averages `budget` weights in all."""
    even = budget / sum(sizes)
    if even >= 1 or not any(urgencies):
        return [1.0] * len(sizes)

    def rates_at(factor: float) -> list[float]:
        return [min(1.0, max(LEAST_RATE * even, factor * urgency)) for urgency in urgencies]

    low = LEAST_RATE * even / max(urgencies)
    high = 1 / min(filter(None, urgencies))
    for _ in range(BISECTIONS):
        middle = math.sqrt(low * high)
        if math.fsum(rate * size for rate, size in zip(rates_at(middle), sizes, strict=True)) < budget:
            low = middle
        else:
            high = middle
    return rates_at(high)


def _by_rate(sizes: Sequence[int], rates: list[float], most: int) -> list[list[int]]:
    """Return the tensors of at most so many classes, the fastest first. Empty tensors, as a shard may be, have none."""
    indices = [index for index, size in enumerate(sizes) if size]
    levels = [1 - math.frexp(rates[index] * math.sqrt(2))[1] for index in indices]  # -log2, rounded
    while len(set(levels)) > most:
        levels = [level // 2 for level in levels]
    return _grouped(indices, levels)


def _grouped(indices: list[int], keys: list[int]) -> list[list[int]]:
    by_key = defaultdict(list)
    for index, key in zip(indices, keys, strict=True):
        by_key[key].append(index)
    return [by_key[key] for key in sorted(by_key)]


def _apportion(count: int, wanted: list[float], limits: list[int]) -> list[int]:
    """Split `count` into whole numbers from 1 to their `limits`, as nearly in proportion to `wanted` as possible."""
    spare = max(0, count - len(wanted)) / math.fsum(wanted)
    counts = [min(limit, 1 + int(spare * each)) for each, limit in zip(wanted, limits, strict=True)]
    for _ in range(min(count, sum(limits)) - sum(counts)):
        not_full = (index for index, limit in enumerate(limits) if counts[index] < limit)
        counts[min(not_full, key=lambda index: counts[index] / wanted[index])] += 1
    return counts
