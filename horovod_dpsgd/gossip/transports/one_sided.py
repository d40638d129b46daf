"""One-sided MPI between nodes: a learner puts its weights into its partner's window, and then raises a counter there.

    receiver                                   sender
    Put an invitation: step, inbox      ->     polls its own window
                                        <-     Put the weights into that inbox; Flush
    polls its own window                <-     Put the counter: step + 1

Both partners play both parts at the same time. A learner sends the invitation when it has finished reading the inbox,
so an inbox is never written while it is read, and nobody but the partners waits.

Weights are put rather than fetched, because with Open MPI 5.0.11 a Get sends three bytes over TCP for every byte.
"""

from __future__ import annotations

import functools
import logging
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.gossip.transports.messages import MOVING, Job, MPIMessages, completion
from horovod_dpsgd.job.groups.mpi import all_done
from horovod_dpsgd.job.learners import Learners

if TYPE_CHECKING:
    from mpi4py import MPI

log = logging.getLogger(__name__)

VARIABLE = "DPSGD_TRANSPORT"  # in the environment of rank 0
TRANSPORTS = ONE_SIDED, MESSAGES = "one-sided", "messages"
# Open MPI 4.1 may abort the job when it creates a window over several nodes (open-mpi/ompi#11466)
TESTED_LIBRARIES = re.compile(r"Open MPI v5\.|MPICH Version:\s*4\.")

# The window begins with a cache line of int64 for each learner, which only that learner puts into. The inboxes follow
LINE_BYTES = 64
COUNTER, INVITATION = slice(0, 1), slice(1, 7)
# Over TCP, Open MPI copies all that is put into buffers of its own, and keeps them: one Put would cost a copy of the
# model. Linux's TCP has at most 4 MB in flight anyway
PIECE_BYTES, PIECES_IN_FLIGHT = 2**19, 8


class OneSidedMessages(MPIMessages):
    """Swaps weights by MPI_Put. Create it with `connect`. Closing it is collective.

    inboxes: this learner's part of the window. `swap` receives only into these tensors, or parts of them.
    """

    name = "one-sided MPI"

    def __init__(self, learners: Learners, like: Tensor, count: int, is_pinned: bool) -> None:
        super().__init__(learners)
        header, stride = learners.size * LINE_BYTES, -(-like.nbytes // LINE_BYTES) * LINE_BYTES
        self._memory = torch.empty(header + count * stride, dtype=torch.uint8, device="cpu", pin_memory=is_pinned)
        self._lines = self._memory[:header].zero_().view(torch.int64).view(learners.size, -1).numpy()
        self.inboxes = [self._memory[header + i * stride :][: like.nbytes].view(like.dtype) for i in range(count)]
        self._signals = np.zeros_like(self._lines)
        self._locked: set[int] = set()

    def open(self) -> str:
        """Create the window; return MPI's reason if it refuses, else "". Collective."""
        from mpi4py import MPI

        try:
            # Not Win.Allocate, for which Open MPI takes room in /dev/shm, and which cannot pin memory for a GPU
            self._window = MPI.Win.Create(self._memory.numpy(), comm=self.world)
        except MPI.Exception as error:
            return str(error)
        self._lock(self.world.rank)
        return "" if self._window.model == MPI.WIN_UNIFIED else "a learner cannot poll its own window"

    def swap(self, outgoing: Mapping[int, Tensor], incoming: Mapping[int, Tensor], tag: int) -> Job:
        """Return the job that puts `outgoing` into other learners' inboxes, and waits for `incoming`. tag: the step."""
        # Invitations come first, or over TCP they would queue behind the weights
        jobs = [self._receive(inbox, rank, tag) for rank, inbox in incoming.items()]
        jobs += [self._send(weights, rank, tag) for rank, weights in outgoing.items()]
        while jobs := [job for job in jobs if next(job, None) is not None]:
            yield MOVING
            self.progress()  # polling the window is no call that lets MPI write to it
            self._window.Sync()

    def _receive(self, inbox: Tensor, rank: int, step: int) -> Job:
        self._lines[rank, COUNTER] = 0  # a restarted exchange repeats steps
        self._window.Sync()  # orders this learner's own reads and writes with those of MPI
        words = [step, inbox.data_ptr() - self._memory.data_ptr(), inbox.nbytes]
        self._signal(rank, INVITATION, [*words, *(~word for word in words)])
        yield from completion(lambda: self._lines[rank, COUNTER].item() == step + 1)
        self._window.Sync()

    def _send(self, weights: Tensor, rank: int, step: int) -> Job:
        while (inbox := self._take_invitation(rank, step)) is None:
            yield MOVING
        offset, nbytes = inbox
        if nbytes != weights.nbytes:
            raise RuntimeError(f"learner {rank} expects {nbytes} bytes of weights, not {weights.nbytes}")
        self._lock(rank)
        data = weights.view(torch.uint8).numpy()
        requests: list[MPI.Request] = []
        for start in range(0, nbytes, PIECE_BYTES):
            if len(requests) == PIECES_IN_FLIGHT:
                yield from completion(requests.pop(0).Test)
            requests.append(self._window.Rput(data[start : start + PIECE_BYTES], rank, offset + start))
        yield from completion(all_done(requests))
        # The counter must not overtake the weights. Flush spins, but after the requests for one round trip at most
        self._window.Flush(rank)
        self._signal(rank, COUNTER, [step + 1])

    def _take_invitation(self, rank: int, step: int) -> tuple[int, int] | None:
        """Return offset and size of the inbox that a partner offers for a step, or None if it has not done so yet.

        A Put may become visible byte by byte. Each word is therefore followed by its complement, and they replace
        zeros: a word that matches its complement is complete.
        """
        its_step, offset, nbytes, *complements = self._lines[rank, INVITATION].tolist()
        if its_step != step or complements != [~step, ~offset, ~nbytes]:
            return None
        self._lines[rank, INVITATION] = 0
        self._window.Sync()
        return offset, nbytes

    def _signal(self, rank: int, place: slice, words: list[int]) -> None:
        """Put words into this learner's line of a partner's window.

        MPI sends them at once. A Flush would only spin until the partner's progress engine wakes up.
        """
        self._lock(rank)
        self._signals[rank, place] = words  # the partner has answered the last ones, so MPI has sent them
        self._window.Put(self._signals[rank, place], rank, self.world.rank * LINE_BYTES + 8 * place.start)

    def _lock(self, rank: int) -> None:
        """Begin the access epoch for a learner, which lasts until `close`. It excludes nobody.

        Not Lock_all: under it Open MPI's Flush for one partner would also wait for the others.
        """
        from mpi4py import MPI

        if rank not in self._locked:
            self._locked.add(rank)
            self._window.Lock(rank, MPI.LOCK_SHARED, MPI.MODE_NOCHECK)

    def close(self) -> None:
        for rank in self._locked:
            self._window.Unlock(rank)
        self._window.Free()
        del self._memory, self._lines, self.inboxes  # a closed exchange may live on
        super().close()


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
    messages = OneSidedMessages(learners, like, count, is_pinned)
    refusals = learners.gather(messages.open(), "the start of the exchange")
    if not any(refusals):
        return messages
    messages.world.Free()  # but not a window that only some learners have: freeing it is collective
    if learners.rank == 0:
        _warn_once(f"weights are sent as messages, because MPI refuses a window: {next(filter(None, refusals))}")
    return None


_warn_once = functools.cache(log.warning)
