"""Decide which chunks of the weights an exchange averages, so that each chunk meets all partners of a topology.

Simply taking the next share in each exchange would not do. With two shares and a period of four partners, a chunk would
meet only two of them, and the learners would form groups that never mix.

Both orders return the first chunk of an exchange's share, which wraps around at the last chunk. They take the number of
all chunks, the chunks in a share, the topology's period, and the number of the exchange.
"""

import math
from collections.abc import Callable, Iterator, Sequence

from horovod_dpsgd.gossip.codecs.classes import WeightClass

Order = Callable[[int, int, int, int], int]


def by_period(chunks: int, share: int, period: int, exchange: int) -> int:
    """Send the same share to all partners of a period, and then move on to the next."""
    return exchange // period * share % chunks


def interleaved(chunks: int, share: int, period: int, exchange: int) -> int:
    """Send another share in each exchange, so that a chunk is averaged at nearly even intervals.

    In a period the share moves on by its own length, plus some whole laps. So each partner gets consecutive shares, as
    in `by_period`. The laps spread the partners' shares over the weights, and bring a chunk back after `interval`
    exchanges. That has no divisor in common with the period, so the chunk meets all partners in turn.
    """
    shares = chunks / share
    nearby = range(max(1, round(shares) - period), round(shares) + period)
    allowed = [steps for steps in nearby if math.gcd(steps, period) == 1]
    interval = min(allowed, key=lambda steps: abs(steps - shares))
    laps = pow(-interval, -1, period)
    return exchange * (share + laps * chunks) // period % chunks


def runs(classes: Sequence[WeightClass], order: Order, period: int, exchange: int) -> Iterator[list[slice]]:
    """Yield the one or two runs of chunks that an exchange sends of each class. The classes lie one after the other."""
    offset = 0
    for each in classes:
        yield wrapped(order(each.chunks, each.sent, period, exchange), each.sent, offset, each.chunks)
        offset += each.chunks


def wrapped(first: int, count: int, offset: int, chunks: int) -> list[slice]:
    """Return `count` of the `chunks` that follow `offset`, from their `first` on. They wrap around at the last."""
    first %= chunks
    at_end = min(count, chunks - first)
    runs = [slice(offset + first, offset + first + at_end), slice(offset, offset + count - at_end)]
    return runs if at_end < count else runs[:1]


def split(runs: list[slice], count: int) -> tuple[list[slice], list[slice]]:
    """Return the runs of the first `count` chunks, and those of the others."""
    first = []
    others = []
    for run in runs:
        middle = min(run.stop, run.start + count)
        count -= middle - run.start
        if run.start < middle:
            first.append(slice(run.start, middle))
        if middle < run.stop:
            others.append(slice(middle, run.stop))
    return first, others
