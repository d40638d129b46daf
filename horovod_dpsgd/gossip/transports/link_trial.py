"""Measure how long messages take between hosts, on the network of an exchange and with all ranks sending at once."""

import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple

import torch

from horovod_dpsgd.gossip.exchange import Exchange
from horovod_dpsgd.gossip.transports.engine import ProgressEngine
from horovod_dpsgd.gossip.transports.nccl import NcclExchange
from horovod_dpsgd.job.groups import Done
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.topology import Doubling

WHAT = "the measurement of the link"
TINY_BYTES = 64
FIRST_BYTES = 2**12
MAX_BYTES = 2**25  # of a rank's message
ENOUGH_SECONDS = 0.5
REPEATS = 3

Swap = Callable[[list[int], int], Done]  # starts to swap so many bytes with each of these learners


class Link(NamedTuple):
    """What a rank gets of the link between two hosts.

    Attributes:
        latency: The seconds of an empty exchange.
        bytes_per_second: In each direction.
    """

    latency: float
    bytes_per_second: float

    def seconds(self, nbytes: float) -> float:
        """Return how long a message of this size takes."""
        return self.latency + nbytes / self.bytes_per_second


def measure(exchange: Exchange, job: Learners) -> Link:
    """Return the slowest link that was found, the same on all ranks. Collective, while no weights are on their way.

    Args:
        exchange: It connects this rank with one rank of each other learner.
        job: All ranks.
    """
    learners = exchange.learners
    pairs = Doubling(learners.size)  # in a few turns, these cross every border between two groups of hosts
    largest = min(MAX_BYTES, max(job.gather(exchange.parameters.nbytes, WHAT)))
    links = []
    with _swapping(exchange, largest) as swap:
        for turn in range(pairs.period):
            partners = learners.on_other_nodes(pairs.partners(turn, learners.rank))
            links.append(probe(partial(_time_swap, swap, job, partners), largest))
    return min(links, key=lambda link: link.bytes_per_second)


def probe(seconds_for: Callable[[int], float], largest: int) -> Link:
    """Describe a link by the times of messages, which grow until they are slow enough or have `largest` bytes."""
    latency = min(seconds_for(TINY_BYTES) for _ in range(REPEATS))
    enough = max(ENOUGH_SECONDS, latency)
    nbytes = min(FIRST_BYTES, largest)
    # This also takes TCP through its slow start, and uses up the burst that a rate limiter allows
    seconds = seconds_for(nbytes) - latency
    while seconds < enough and nbytes < largest:
        nbytes = min(2 * nbytes, largest)
        seconds = seconds_for(nbytes) - latency
    if seconds > 2 * enough:  # the burst has hidden how slow the link is
        nbytes = round(nbytes * 2 * enough / seconds)

    total = statistics.median(seconds_for(nbytes) for _ in range(REPEATS))
    return Link(latency, nbytes / max(total - latency, total / 4))  # on a fast link, the difference may be only noise


def _time_swap(swap: Swap, job: Learners, partners: list[int], nbytes: int) -> float:
    """Return the seconds of the slowest rank. Gathering them also lets all ranks begin the next swap together."""
    start = time.perf_counter()
    if partners:
        job.wait_until(swap(partners, nbytes), WHAT)
    return float(max(job.gather(time.perf_counter() - start, WHAT)))


@contextmanager
def _swapping(exchange: Exchange, largest: int) -> Iterator[Swap]:
    """Yield a function that sends up to `largest` bytes by the library that sends the weights. Collective."""
    if isinstance(exchange, NcclExchange):
        message, inbox = torch.zeros(2, largest, dtype=torch.uint8, device=exchange.gpus.device)
        yield lambda partners, nbytes: exchange.gpus.swap(message[:nbytes], dict.fromkeys(partners, inbox[:nbytes]))
        return

    # Not zeros, which a VPN may compress
    message = torch.randint(256, (largest,), dtype=torch.uint8, device="cpu", generator=torch.Generator())
    inbox = torch.empty_like(message)
    engine = ProgressEngine(exchange.learners)  # two-sided, because UCX would keep a window's memory locked for good

    def swap(partners: list[int], nbytes: int) -> Done:
        return engine.swap(message[:nbytes], dict.fromkeys(partners, inbox[:nbytes]), step=0).done

    yield swap
    engine.close()
