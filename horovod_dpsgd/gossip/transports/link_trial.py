"""Measure how long messages take between hosts, by the transport of an exchange and with many ranks sending at once."""

import logging
import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple

import torch

from horovod_dpsgd.gossip.exchange import Exchange
from horovod_dpsgd.gossip.transports.engine import ProgressEngine
from horovod_dpsgd.gossip.transports.mpi_window import NoWindow
from horovod_dpsgd.gossip.transports.nccl import NcclExchange
from horovod_dpsgd.gossip.transports.one_sided import OneSidedTransport
from horovod_dpsgd.job.groups import Done
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.placement import Placement
from horovod_dpsgd.system.once import Once
from horovod_dpsgd.topology import Doubling

log = logging.getLogger(__name__)
_warn_once = Once(log.warning)

WHAT = "the measurement of the link"
TINY_BYTES = 64
FIRST_BYTES = 2**12
MAX_BYTES = 2**25  # of a rank's message
ENOUGH_SECONDS = 0.5
REPEATS = 3
CROSSINGS_IN_PLACE = 4  # of the link by a large one-sided message. A compressed one is mostly a packet, with one

Swap = Callable[[list[int], int], Done]  # starts to swap so many bytes with each of these learners


class Link(NamedTuple):
    """The link between two hosts.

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
    pairs = Doubling(learners.nodes)  # in a few turns, these cross every border between two groups of hosts
    largest = min(MAX_BYTES, max(job.gather(exchange.parameters.nbytes, WHAT)))
    links = []
    with _swapping(exchange, largest) as (swap, crossings):
        for turn in range(pairs.period):
            partners = partners_on(learners, pairs.partners(turn, learners.node_of[learners.rank]))
            links.append(probe(partial(_time_swap, swap, job, partners), largest))
    of_rank = min(links, key=lambda link: link.bytes_per_second)
    latency = of_rank.latency / min(job.gather(crossings, WHAT))
    return Link(latency, of_rank.bytes_per_second * _fewest_ranks(job))


def partners_on(learners: Placement, nodes: list[int]) -> list[int]:
    """Return this rank's partner on each of these nodes. Equally many ranks of every node have one."""
    if learners.local_rank >= _fewest_ranks(learners):
        return []
    peers = (rank for rank, node in enumerate(learners.node_of) if node in nodes)
    return [rank for rank in peers if learners.local_rank_of(rank) == learners.local_rank]


def _fewest_ranks(ranks: Placement) -> int:
    return min(Counter(ranks.node_of).values())


def probe(seconds_for: Callable[[int], float], largest: int) -> Link:
    """Describe a link by the times of messages, which grow until they are slow enough or have `largest` bytes."""
    latency = min(seconds_for(TINY_BYTES) for _ in range(REPEATS))
    enough = max(ENOUGH_SECONDS, latency)
    nbytes = min(FIRST_BYTES, largest)
    # This also takes TCP through its slow start, and uses up a rate limiter's burst, though not a cloud's credits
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
def _swapping(exchange: Exchange, largest: int) -> Iterator[tuple[Swap, int]]:
    """Yield a function that sends up to `largest` bytes as the weights are sent, and how often it crosses. Collective.

    Messages and Puts may take different networks, as when Open MPI gives only its windows to UCX.
    """
    if isinstance(exchange, NcclExchange):
        gpus = exchange.gpus
        message, inbox = torch.zeros(2, largest, dtype=torch.uint8, device=gpus.device)
        yield (lambda partners, nbytes: gpus.swap(message[:nbytes], dict.fromkeys(partners, inbox[:nbytes]))), 1
        return

    # Not zeros, which a VPN may compress
    message = torch.randint(256, (largest,), dtype=torch.uint8, device="cpu", generator=torch.Generator())
    puts = _connect(exchange, message)
    inbox = puts.inboxes[0] if puts else torch.empty_like(message)
    engine = ProgressEngine(exchange.learners, puts)

    def swap(partners: list[int], nbytes: int) -> Done:
        return engine.swap(message[:nbytes], dict.fromkeys(partners, inbox[:nbytes]), step=0).done

    yield swap, CROSSINGS_IN_PLACE if puts else 1
    engine.close()


def _connect(exchange: Exchange, like: torch.Tensor) -> OneSidedTransport | None:
    """Return one-sided messages if the exchange has them. Under UCX, their window is kept for the next trial."""
    if not isinstance(exchange.messages, OneSidedTransport):
        return None
    try:  # never as packets, whose slots would take many times the memory
        return OneSidedTransport(exchange.learners, like, count=1, largest=MAX_BYTES)
    except NoWindow as reason:  # as when the exchange has locked all the memory that a rank may
        if exchange.learners.whereabouts.of_job.rank == 0:
            _warn_once("the link is measured by messages, which may take another network, because %s", reason)
        return None
