"""Divide a message among the tensors, so that small ones are averaged more often.

A tensor's drift between two averages costs loss in proportion to its squared gradient. That is roughly the same for
small tensors and for large ones, although it takes far fewer bytes to average the small ones. For a fixed number of
bytes the loss is then least if each tensor's rate falls with the root of its size. Tensors whose rates lie within a
factor of two form a class, and each class gets a fixed number of the chunks in every message.

Partners must find the same classes on any processor, so this uses only arithmetic that IEEE 754 defines to the bit.
"""

import math
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

MAX_PARTS = 15  # of a tensor: see `Chunks`. Each costs the host some time in every exchange that sends it
LEAST_RATE = 1 / 4  # of the even one, so that a model's largest tensor is not left behind
CHUNKS_PER_CLASS = 8  # in a message, on average. With fewer, rounding to whole chunks costs more than classes gain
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


class Tensors(NamedTuple):
    """What a codec must know of the tensors that it exchanges. Each list has an entry for each tensor.

    Attributes:
        sizes: The numbers of weights.
        whole_sizes: Those of the parameters of which the tensors are parts.
        groups: The optimizer's groups. No chunk spans two, since all weights of a chunk get the same noise.
    """

    sizes: list[int]
    whole_sizes: list[int]
    groups: list[int]


def divide(tensors: Tensors, length: int, count: int, apart_up_to: int = 0) -> list[WeightClass]:
    """Return the classes, which together send `count` chunks of `length` weights, or all chunks if these are fewer.

    Args:
        apart_up_to: The parts of parameters up to this size share no class with those of larger ones.
    """
    sizes, whole_sizes, groups = tensors
    rates = _rates(tensors, count * length)
    indices = [index for index, size in enumerate(sizes) if size]  # a shard may be empty
    levels = _levels([rates[index] for index in indices], max(1, count // CHUNKS_PER_CLASS))
    keys = [2 * level + (whole_sizes[index] > apart_up_to) for level, index in zip(levels, indices, strict=True)]
    classes = []
    wanted = []
    for members in _grouped(indices, keys):
        by_group = _grouped(members, [groups[index] for index in members])
        chunks = sum(math.ceil(sum(sizes[index] for index in group) / length) for group in by_group)
        mean_rate = math.fsum(rates[index] * sizes[index] for index in members) / sum(sizes[index] for index in members)
        classes.append(WeightClass(by_group, chunks, 1))
        wanted.append(mean_rate * chunks)
    counts = _apportion(count, wanted, [each.chunks for each in classes])
    return [each._replace(sent=sent) for each, sent in zip(classes, counts, strict=True)]


def parts_of(classes: Sequence[WeightClass]) -> list[tuple[list[int], int]]:
    """Return the groups for `Chunks`. A message holds about one part of each tensor."""
    return [(group, min(MAX_PARTS, round(each.interval))) for each in classes for group in each.groups]


def _rates(tensors: Tensors, budget: int) -> list[float]:
    """Return the fraction of each tensor that an exchange averages, so that it averages `budget` weights in all."""
    even = budget / sum(tensors.sizes)
    if even >= 1:
        return [1.0] * len(tensors.sizes)
    roots = [math.sqrt(max(1, size)) for size in tensors.whole_sizes]

    def rates_at(factor: float) -> list[float]:
        return [min(1.0, max(LEAST_RATE * even, factor / root)) for root in roots]

    low = LEAST_RATE * even * min(roots)
    high = max(roots)
    for _ in range(BISECTIONS):
        middle = math.sqrt(low * high)
        if math.fsum(rate * size for rate, size in zip(rates_at(middle), tensors.sizes, strict=True)) < budget:
            low = middle
        else:
            high = middle
    return rates_at(high)


def _levels(rates: list[float], most: int) -> list[int]:
    """Return a number for each rate, which grows as it falls. There are at most so many different numbers."""
    levels = [1 - math.frexp(rate * math.sqrt(2))[1] for rate in rates]  # -log2, rounded
    while len(set(levels)) > most:
        levels = [level // 2 for level in levels]
    return levels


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
