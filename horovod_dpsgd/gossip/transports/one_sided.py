"""Send weights between nodes by one-sided MPI: a learner puts them into its partner's memory, and nobody else waits.

A small message is one packet (see `packets`), which crosses the link once. For a large one, the slots and the copies of
packets would cost more than they save. It goes straight into the partner's only inbox:

    1. swap packets that say where the inboxes are: each learner has finished reading its own
    2. Put the weights there, and Flush
    3. swap empty packets: the weights have arrived

That takes two round trips. TCP can add more to messages of any size.

Weights are put rather than fetched, because with Open MPI 5.0.11 a Get sends three bytes over TCP for every byte.
"""

import logging
import math
import os
import re
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.gossip.transports.engine import ProgressEngine
from horovod_dpsgd.gossip.transports.messages import MOVING, Job, MPIMessages
from horovod_dpsgd.gossip.transports.mpi_window import NoWindow
from horovod_dpsgd.gossip.transports.packets import Packets, largest_payload
from horovod_dpsgd.gossip.transports.put_window import PutWindow
from horovod_dpsgd.job.groups import openmpi
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.system.once import Once

log = logging.getLogger(__name__)
_warn_once = Once(log.warning)

VARIABLE = "DPSGD_TRANSPORT"  # in the environment of rank 0
ONE_SIDED = "one-sided"
MESSAGES = "messages"
TRANSPORTS = (ONE_SIDED, MESSAGES)
# Open MPI may abort the job: 4.1 when it creates a window over several nodes (open-mpi/ompi#11466), and versions
# before 5.0.10 when a second thread puts under UCX (open-mpi/ompi#13347)
TESTED_LIBRARIES = re.compile(r"Open MPI v5\.(?!0\.\d(?!\d))|MPICH Version:\s*[45]\.")

CACHE_LINE = 64
PAUSE_PER_WAIT = 0.05
LONGEST_PAUSE = 4e-3  # seconds

TRIAL_BYTES = 2**23
TRIAL_SWAPS = 4
TOLERATED_SLOWDOWN = 1.25  # of Put against messages
TIMING_NOISE = 2e-3  # seconds: waiting learners sleep for up to half of that


class OneSidedTransport(MPIMessages):
    """Swaps weights with other learners by MPI_Put. Create it with `connect`. Closing it is collective.

    Args:
        learners: The ranks that may swap with each other.
        like: A tensor with the size and dtype of this learner's inboxes.
        count: The number of inboxes.
        largest: The bytes of the largest message of any learner.
        is_pinned: Whether a GPU reads the inboxes.

    Attributes:
        inboxes: `swap` receives only into these tensors, or parts of them.
        component: The `osc` component of Open MPI that carries the Puts, or "".

    Raises:
        NoWindow: On all learners, if MPI provides no usable window.
    """

    name = "one-sided MPI"

    def __init__(self, learners: Learners, like: Tensor, count: int, largest: int, is_pinned: bool = False) -> None:
        super().__init__(learners)
        stride = math.ceil(max(1, like.nbytes) / CACHE_LINE) * CACHE_LINE
        self._inbox_window: PutWindow | None = None
        self._windows: list[PutWindow] = []
        fits_a_packet = largest <= largest_payload(learners.size)
        try:
            self._packets = Packets(learners, largest if fits_a_packet else CACHE_LINE)
            self._windows.append(self._packets.window)
            if not fits_a_packet:
                self._inbox_window = PutWindow(learners, count * stride, "pinned inboxes" if is_pinned else "inboxes")
                self._windows.append(self._inbox_window)
        except NoWindow:
            self.close()
            raise
        self.component = self._packets.window.component

        if self._inbox_window:
            memory = torch.from_numpy(self._inbox_window.memory)
        else:
            memory = torch.empty(count * stride, dtype=torch.uint8, device="cpu", pin_memory=is_pinned)
        starts = range(0, count * stride, stride)
        self.inboxes = [memory[start : start + like.nbytes].view(like.dtype) for start in starts]

    def swap(self, outgoing: Mapping[int, Tensor], incoming: Mapping[int, Tensor], tag: int) -> Job:
        """Return the job that swaps tensors of equal size with other learners.

        Args:
            outgoing: What to send, by the rank of its receiver.
            incoming: Where to receive, by the same ranks.
            tag: The step.
        """
        swap_with = self._swap_in_place if self._inbox_window else self._swap_packets
        jobs = []
        for rank, inbox in incoming.items():
            jobs.append(swap_with(rank, _bytes(outgoing[rank]), _bytes(inbox), tag))

        # The swaps take turns. One after the other, the learners of a ring could all wait for their next neighbor
        start = time.monotonic()
        while True:
            jobs = _advance_each(jobs)
            if not jobs:
                return
            yield self._pause(time.monotonic() - start)
            self.poll()  # over TCP, a Put arrives only while its receiver is inside an MPI call

    def _pause(self, waited: float) -> float:
        """Return the seconds until the next poll of a swap that has taken `waited` seconds so far.

        Each poll takes a core and the GIL from the training thread. A packet fits into the socket's buffer, so a late
        one is polled for less often. A large message would stall instead.
        """
        if self._inbox_window:
            return MOVING
        return min(max(MOVING, PAUSE_PER_WAIT * waited), LONGEST_PAUSE)

    def _swap_packets(self, rank: int, weights: np.ndarray, inbox: np.ndarray, step: int) -> Job:
        """Swap small weights as one packet."""
        inbox[:] = yield from self._packets.swap(weights, rank, step)

    def _swap_in_place(self, rank: int, weights: np.ndarray, inbox: np.ndarray, step: int) -> Job:
        """Swap large weights by the three steps of the module's docstring."""
        window = self._inbox_window
        assert window is not None

        # 1. Tell the partner where to write. That also says that the last weights there have been read
        window.sync()
        own_offset = inbox.ctypes.data - window.memory.ctypes.data
        own_place = np.array([own_offset, len(inbox)], np.int64)
        its_place = yield from self._packets.swap(own_place.view(np.uint8), rank, step)
        offset, nbytes = its_place.view(np.int64).tolist()
        if nbytes != len(weights):
            raise RuntimeError(f"learner {rank} expects {nbytes} bytes of weights, not {len(weights)}")

        # 2. Write into the partner's inbox
        yield from window.put(weights, rank, offset)
        yield from window.flush(rank)

        # 3. MPI does not tell the target of a Put that it is complete, so the partners tell each other
        yield from self._packets.swap(np.empty(0, np.uint8), rank, step)
        window.sync()

    def progress(self) -> float:
        """Let MPI move data, and return the seconds until the next call.

        A swap ends when the partner's packet is here, so this learner's own may still have to leave.
        """
        if self._packets.window.progress():
            return MOVING
        return super().progress()

    def close(self) -> None:
        for window in self._windows:
            window.free()
        self.inboxes = []  # a closed exchange may live on
        super().close()


def _advance_each(jobs: list[Job]) -> list[Job]:
    """Continue each job until it has to wait, and return those that have not ended."""
    unfinished = []
    for job in jobs:
        pause = next(job, None)
        if pause is not None:
            unfinished.append(job)
    return unfinished


def _bytes(tensor: Tensor) -> np.ndarray:
    return tensor.view(torch.uint8).numpy()


def chosen(learners: Learners) -> str:
    """Return the transport that rank 0's environment asks for, or else the default for this MPI library. Collective.

    Raises:
        MachineError: If the variable names no transport.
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


def connect(learners: Learners, like: Tensor, count: int, is_pinned: bool = False) -> OneSidedTransport | None:
    """Return one-sided messages, or None on all learners if they are to use two-sided ones. Collective.

    Args:
        learners: The ranks that may swap with each other.
        like: A tensor with the size and dtype of this learner's inboxes.
        count: The number of inboxes.
        is_pinned: Whether a GPU reads the inboxes.
    """
    if not learners.group.uses_mpi or chosen(learners) == MESSAGES:
        return None
    own = like.nbytes, openmpi.may_divide_messages(), bool(os.environ.get(VARIABLE))
    everyone = learners.gather(own, "the start of the exchange")
    sizes, have_several_networks, have_chosen = zip(*everyone, strict=True)
    try:
        if any(have_several_networks) and not have_chosen[0]:
            _compare_with_messages(learners, min(max(sizes), TRIAL_BYTES))
        return OneSidedTransport(learners, like, count, max(sizes), is_pinned)
    except NoWindow as reason:
        if learners.rank == 0:
            _warn_once(f"weights are sent as messages, because {reason}")
        return None


def _compare_with_messages(learners: Learners, nbytes: int) -> None:
    """Time both transports. Raises NoWindow, on all learners, if Put is too slow."""
    message = torch.zeros(nbytes, dtype=torch.uint8, device="cpu")
    puts = OneSidedTransport(learners, message, 1, nbytes)
    if puts.component == "ucx":  # which chooses and combines networks by itself
        puts.close()
        return
    by_puts, by_messages = _swap_seconds(learners, [puts, MPIMessages(learners)], message, puts.inboxes[0])
    if by_puts > TOLERATED_SLOWDOWN * by_messages + TIMING_NOISE:
        raise NoWindow(
            f"MPI_Put uses only one of the hosts' networks: {nbytes / 1e6:.2g} MB took {1e3 * by_puts:.0f} ms, "
            f"and {1e3 * by_messages:.0f} ms as messages"
        )


def _swap_seconds(learners: Learners, transports: list[MPIMessages], message: Tensor, inbox: Tensor) -> list[float]:
    """Return each transport's best time of a few swaps between nodes, and close the transports.

    They take turns, because they share connections, which become faster with use.
    """
    inboxes = dict.fromkeys(trial_partners(learners), inbox)
    engines = [ProgressEngine(learners, transport) for transport in transports]
    seconds = np.empty((TRIAL_SWAPS, len(engines)))
    for step in range(TRIAL_SWAPS):
        for index, engine in enumerate(engines):
            start = time.perf_counter()
            swap = engine.swap(message, inboxes, step)
            learners.wait_until(swap.done, "the choice of a transport")
            seconds[step, index] = time.perf_counter() - start
    slowest = np.max(learners.gather(seconds, "the choice of a transport"), axis=0)
    for engine in engines:
        engine.close()
    return list(slowest.min(axis=0))


def trial_partners(learners: Learners) -> list[int]:
    """Return this learner's partner in a trial of the network, if it has one: the first learners of nodes pair up."""
    other_node = learners.node_of[learners.rank] ^ 1
    if learners.local_rank == 0 and other_node < learners.nodes:
        return [learners.node_of.index(other_node)]
    return []
