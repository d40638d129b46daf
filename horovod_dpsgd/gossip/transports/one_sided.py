"""One-sided MPI between nodes: a learner puts its weights into its partner's memory. Nobody but the partners waits.

A small message is one packet (see `packets`), which crosses the link once. For a large one, the slots and the copies of
packets would cost more than they save. It goes straight into the partner's only inbox:

    1. swap packets that say where the inboxes are: each learner has finished reading its own
    2. Put the weights there, and Flush
    3. swap empty packets: the weights have arrived

Weights are put rather than fetched, because with Open MPI 5.0.11 a Get sends three bytes over TCP for every byte.
"""

import functools
import logging
import os
import re
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import chain

import numpy as np
import torch
from torch import Tensor

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.gossip.transports.engine import ProgressEngine
from horovod_dpsgd.gossip.transports.messages import MOVING, Job, MPIMessages
from horovod_dpsgd.gossip.transports.packets import Packets, largest_payload
from horovod_dpsgd.gossip.transports.put_window import PutWindow
from horovod_dpsgd.job.groups import openmpi
from horovod_dpsgd.job.learners import Learners

log = logging.getLogger(__name__)

VARIABLE = "DPSGD_TRANSPORT"  # in the environment of rank 0
TRANSPORTS = ONE_SIDED, MESSAGES = "one-sided", "messages"
# Open MPI may abort the job: 4.1 when it creates a window over several nodes (open-mpi/ompi#11466), and versions
# before 5.0.10 when a second thread puts under UCX (open-mpi/ompi#13347)
TESTED_LIBRARIES = re.compile(r"Open MPI v5\.(?!0\.\d(?!\d))|MPICH Version:\s*[45]\.")

CACHE_LINE = 64

TRIAL_BYTES = 2**23
TRIAL_SWAPS = 4
TOLERATED_SLOWDOWN = 1.25  # of Put against messages
TIMING_NOISE = 2e-3  # seconds: waiting learners sleep for up to half of that


class _UseMessages(Exception):
    """Says why one-sided MPI does not suit this job."""


class OneSidedMessages(MPIMessages):
    """Swaps weights by MPI_Put. Create it with `connect`. Closing it is collective.

    inboxes: `swap` receives only into these tensors, or parts of them.
    largest: the bytes of the largest message of any learner.
    """

    name = "one-sided MPI"

    def __init__(self, learners: Learners, like: Tensor, count: int, largest: int, is_pinned: bool = False) -> None:
        super().__init__(learners)
        stride = -(-max(1, like.nbytes) // CACHE_LINE) * CACHE_LINE
        memory = torch.empty(count * stride, dtype=torch.uint8, device="cpu", pin_memory=is_pinned)
        self.inboxes = [memory[i * stride :][: like.nbytes].view(like.dtype) for i in range(count)]
        is_small = largest <= largest_payload(learners.size)
        self._packets = Packets(self.world, largest if is_small else CACHE_LINE)
        self._inbox_window = None if is_small else PutWindow(self.world, memory.numpy())
        self._windows = [window for window in (self._packets.window, self._inbox_window) if window]
        refusals = learners.gather([window.refusal for window in self._windows], "the start of the exchange")
        if refusal := next(filter(None, chain(*refusals)), None):
            self.world.Free()  # but not a window that only some learners have: freeing it is collective
            raise _UseMessages(f"MPI refuses a window: {refusal}")

    def swap(self, outgoing: Mapping[int, Tensor], incoming: Mapping[int, Tensor], tag: int) -> Job:
        """Return the job that swaps tensors of equal size with other learners, by rank. tag: the step."""
        jobs = [self._swap_with(rank, _bytes(outgoing[rank]), _bytes(inbox), tag) for rank, inbox in incoming.items()]
        while jobs := [job for job in jobs if next(job, None) is not None]:
            yield MOVING
            self.world.Iprobe()  # polling the window is no call that lets MPI write to it

    def _swap_with(self, rank: int, weights: np.ndarray, inbox: np.ndarray, step: int) -> Job:
        if (window := self._inbox_window) is None:
            inbox[:] = yield from self._packets.swap(weights, rank, step)
            return
        window.sync()
        place = np.array([inbox.ctypes.data - window.memory.ctypes.data, len(inbox)], np.int64)
        its_place = yield from self._packets.swap(place.view(np.uint8), rank, step)
        offset, nbytes = its_place.view(np.int64).tolist()
        if nbytes != len(weights):
            raise RuntimeError(f"learner {rank} expects {nbytes} bytes of weights, not {len(weights)}")
        yield from window.put(weights, rank, offset)
        yield from window.flush(rank)
        yield from self._packets.swap(np.empty(0, np.uint8), rank, step)
        window.sync()

    def progress(self) -> float:
        """A swap ends when the partner's packet is here. This learner's own may still have to leave."""
        return MOVING if self._packets.window.progress() else super().progress()

    def close(self) -> None:
        for window in self._windows:
            window.free()
        del self.inboxes  # a closed exchange may live on
        super().close()


def _bytes(tensor: Tensor) -> np.ndarray:
    return tensor.view(torch.uint8).numpy()


def chosen(learners: Learners) -> str:
    """Return the transport that rank 0's environment asks for, or else the default for this MPI library. Collective.

    Raises MachineError if the variable names no transport.
    """
    default = ONE_SIDED if TESTED_LIBRARIES.match(learners.group.name) else MESSAGES
    name: str = learners.broadcast(os.environ.get(VARIABLE) or default)
    if name not in TRANSPORTS:
        raise MachineError(f"{VARIABLE} is {name!r}: choose {' or '.join(TRANSPORTS)}")
    return name


@contextmanager
def choosing(transport: str) -> Iterator[None]:
    """Exchanges that are created inside the block use this transport, whatever the environment says."""
    before = os.environ.get(VARIABLE)
    os.environ[VARIABLE] = transport
    try:
        yield
    finally:
        os.environ[VARIABLE] = before or ""


def connect(learners: Learners, like: Tensor, count: int, is_pinned: bool = False) -> OneSidedMessages | None:
    """Return one-sided messages with `count` inboxes for tensors `like` this one. Collective.

    Returns None, on all learners, if they are to use two-sided messages. is_pinned: whether a GPU reads the inboxes.
    """
    if not learners.group.uses_mpi or chosen(learners) == MESSAGES:
        return None
    own = like.nbytes, openmpi.may_divide_messages(), bool(os.environ.get(VARIABLE))
    sizes, have_several_networks, have_chosen = zip(*learners.gather(own, "the start of the exchange"), strict=True)
    try:
        if any(have_several_networks) and not have_chosen[0]:
            _compare_with_messages(learners, min(max(sizes), TRIAL_BYTES))
        return OneSidedMessages(learners, like, count, max(sizes), is_pinned)
    except _UseMessages as reason:
        if learners.rank == 0:
            _warn_once(f"weights are sent as messages, because {reason}")
        return None


def _compare_with_messages(learners: Learners, nbytes: int) -> None:
    """Time both transports. Raises _UseMessages, on all learners, if Put is too slow."""
    message = torch.zeros(nbytes, dtype=torch.uint8, device="cpu")
    puts = OneSidedMessages(learners, message, 1, nbytes)
    by_puts, by_messages = _swap_seconds(learners, [puts, MPIMessages(learners)], message, puts.inboxes[0])
    if by_puts > TOLERATED_SLOWDOWN * by_messages + TIMING_NOISE:
        raise _UseMessages(
            f"MPI_Put uses only one of the hosts' networks: {nbytes / 1e6:.2g} MB took {1e3 * by_puts:.0f} ms, "
            f"and {1e3 * by_messages:.0f} ms as messages"
        )


def _swap_seconds(learners: Learners, transports: list[MPIMessages], message: Tensor, inbox: Tensor) -> list[float]:
    """Return each transport's best time of a few swaps between the first learners of pairs of nodes, and close it.

    They take turns, because they share connections, which become faster with use.
    """
    other_node = learners.node_of[learners.rank] ^ 1
    has_partner = learners.local_rank == 0 and other_node < learners.nodes
    inboxes = {learners.node_of.index(other_node): inbox} if has_partner else {}
    engines = [ProgressEngine(learners, transport) for transport in transports]
    seconds = np.empty((TRIAL_SWAPS, len(engines)))
    for step, index in np.ndindex(seconds.shape):
        start = time.perf_counter()
        learners.wait_until(engines[index].swap(message, inboxes, step).done, "the choice of a transport")
        seconds[step, index] = time.perf_counter() - start
    slowest = np.max(learners.gather(seconds, "the choice of a transport"), axis=0)
    for engine in engines:
        engine.close()
    return list(slowest.min(axis=0))


_warn_once = functools.cache(log.warning)
