"""The communication backend that uses MPI."""

from __future__ import annotations

import copy
import functools
import logging
import os
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NoReturn, cast

import numpy as np
import torch
from torch import Tensor

from horovod_dpsgd.job.groups import openmpi
from horovod_dpsgd.job.groups.group import Done, Group, Mailbox
from horovod_dpsgd.job.waiting import wait_until
from horovod_dpsgd.system import cgroups, processes, ucx
from horovod_dpsgd.terminal import installed

if TYPE_CHECKING:
    from mpi4py import MPI

log = logging.getLogger(__name__)

# Bytes of one message. MPI 3 counts elements in 32 bits, and Open MPI 5 has no other calls. Some transports take no
# messages of more than 2 or 4 GB (open-mpi/ompi#7058).
LARGEST = 2**30
MOST_CONNECTED = 64  # ranks that all connect at the start. Larger jobs run within a cluster, and may never need that

_sessions: list[MPI.Session] = []
_mailboxes: list[MPIMailbox] = []  # until they are freed
_is_teardown_skipped = False


def parts(tensor: Tensor) -> list[np.ndarray]:
    """Return a contiguous tensor as flat NumPy arrays for one message each, without copying. bfloat16 becomes int16."""
    known = tensor.view(torch.int16) if tensor.dtype == torch.bfloat16 else tensor
    return [part.numpy() for part in known.view(-1).split(LARGEST // known.itemsize)]


def all_done(requests: Sequence[MPI.Request], buffers: Sequence[object] = ()) -> Done:
    """Return a test of all requests. It keeps `buffers` alive: mpi4py does not for collective operations."""
    return functools.partial(lambda _kept: all(request.Test() for request in requests), buffers)


class MPIMailbox(Mailbox):
    def __init__(self, messages: MPI.Intracomm) -> None:
        self._messages = messages
        self._sent: list[MPI.Request] = []
        self.is_closed = False
        _mailboxes.append(self)

    def send(self, thing: Any, rank: int) -> None:
        self._sent = [request for request in self._sent if not request.Test()]
        self._sent.append(self._messages.isend(thing, rank))

    def receive(self) -> tuple[int, Any] | None:
        from mpi4py import MPI

        status = MPI.Status()
        message = self._messages.improbe(status=status)
        return None if message is None else (status.source, message.recv())

    def refresh(self) -> None:
        self._messages.Iprobe()  # a probe that finds nothing fetches the messages that have arrived, for the next one

    def close(self) -> None:
        self.is_closed = True

    def discard_unread(self) -> None:
        self.refresh()
        while self.receive():
            self.refresh()


def _free_closed() -> None:
    """Free the mailboxes that were closed earlier, whose last messages have arrived by now.

    Open MPI hands a message for a freed communicator to the next one that is made, and aborts if that has fewer ranks.
    """
    for mailbox in list(_mailboxes):
        if mailbox.is_closed:
            mailbox.discard_unread()
            mailbox._messages.Free()
            _mailboxes.remove(mailbox)


def empty_mailboxes(world: MPI.Intracomm) -> None:
    """Discard all unread messages at the end of the job, or UCX would warn of each. Collective."""
    world.Barrier()  # nobody sends any more
    for mailbox in _mailboxes:
        mailbox.discard_unread()
    world.Barrier()  # a long message can only be received while its sender runs


class MPIGroup(Group):
    """The learners of `world`, a communicator of this library's own.

    Args:
        local: A split of `world` into the learners that can read each other's memory.
    """

    uses_mpi = True

    def __init__(self, world: MPI.Intracomm, local: MPI.Intracomm) -> None:
        from mpi4py import MPI

        self.world = world
        self.local = local
        self.name = MPI.Get_library_version().split("\n")[0].split(",")[0].strip("\0 ")
        self.rank = world.rank
        self.size = world.size
        self.host = MPI.Get_processor_name()
        self.node = local.bcast(world.rank, root=0)
        self._has_several_nodes = local.size < world.size

    def all_reduce(self, out: Tensor, own: Tensor | None = None, largest: bool = False) -> Done:
        from mpi4py import MPI

        results = parts(out)
        sources: Sequence[Any] = [MPI.IN_PLACE] * len(results) if own is None else parts(own)
        operation = MPI.MAX if largest else MPI.SUM
        requests = [
            self.world.Iallreduce(source, result, operation) for source, result in zip(sources, results, strict=True)
        ]
        return all_done(requests, [*sources, *results])

    def broadcast(self, tensor: Tensor, root: int) -> Done:
        pieces = parts(tensor.view(-1).view(torch.uint8))
        return all_done([self.world.Ibcast(piece, root) for piece in pieces], pieces)

    def all_gather(self, rows: Tensor) -> Done:
        from mpi4py import MPI

        if rows.nbytes > LARGEST:
            return super().all_gather(rows)
        buffer = rows.view(torch.uint8).numpy()
        return all_done([self.world.Iallgather(MPI.IN_PLACE, buffer)], [buffer])

    def all_to_all(self, out: Tensor, own: Tensor) -> Done:
        buffers = [tensor.view(torch.int16).numpy() for tensor in (own, out)]
        return all_done([self.world.Ialltoall(*buffers)], buffers)

    def duplicate(self) -> MPIGroup:
        duplicate = copy.copy(self)
        duplicate.world = self.world.Dup()
        return duplicate

    def among(self, ranks: Sequence[int]) -> MPIGroup:
        world, local = (whole.Split(ranks[0], ranks.index(self.rank)) for whole in (self.world, self.local))
        return MPIGroup(cast("MPI.Intracomm", world), cast("MPI.Intracomm", local))

    def mailbox(self) -> MPIMailbox:
        _free_closed()
        return MPIMailbox(self.world.Dup())

    def background_mailbox(self) -> MPIMailbox | None:
        from mpi4py import MPI

        return self.mailbox() if MPI.Query_thread() == MPI.THREAD_MULTIPLE else None

    def free(self) -> None:
        self.world.Free()

    def advice(self, error: BaseException) -> str:
        from mpi4py import MPI

        if isinstance(error, MPI.Exception) and self._has_several_nodes and self.name.startswith("Open MPI"):
            return f"If RDMA cards do not connect the hosts: {openmpi.TCP_ADVICE}"
        return ""

    def abort(self, reason: str) -> NoReturn:
        from mpi4py import MPI

        MPI.COMM_WORLD.Abort(1)
        raise AssertionError("MPI_Abort has returned")

    @property
    def has_ended(self) -> bool:
        from mpi4py import MPI

        return MPI.Is_finalized() and not _sessions


def everyone() -> MPIGroup:
    """Start MPI (thread level multiple) if necessary; return all learners, as soon as all have started.

    Raises MachineError if there is no MPI library.
    """
    if processes.environment_local_size() > cgroups.cpus():
        # Let Open MPI yield the core while it waits. By itself it does so only if there are more learners than slots,
        # which may be more than the cores
        os.environ.setdefault("OMPI_MCA_mpi_yield_when_idle", "1")
    if processes.is_launched():
        openmpi.prefer_fast_networks()
        ucx.configure_tcp()
    openmpi.allow_shared_windows()
    installed.load_mpi()
    from mpi4py import MPI

    _wait_for_all(MPI.COMM_WORLD, MPI.COMM_WORLD.Ibarrier().Test)
    world = MPI.COMM_WORLD.Dup()
    local = cast("MPI.Intracomm", world.Split_type(MPI.COMM_TYPE_SHARED, key=world.rank))
    if local.size < world.size and MPI.get_vendor()[0] == "Open MPI":
        openmpi.read_latencies()
    if local.size < world.size <= MOST_CONNECTED:
        _connect_all(world)
    openmpi.silence_ucx()
    _keep_running()
    return MPIGroup(world, local)


def _connect_all(world: MPI.Intracomm) -> None:
    """Open the connections between all ranks. Collective.

    MPI opens each with its first message. In an outage of the network that would fail, whereas an open one survives.
    """
    nothing = np.empty(0, np.uint8)
    requests = [world.Irecv(nothing, lower) for lower in range(world.rank)]
    requests += [world.Issend(nothing, higher) for higher in range(world.rank + 1, world.size)]
    _wait_for_all(world, all_done(requests))


def _wait_for_all(world: MPI.Intracomm, done: Done) -> None:
    """Wait until all learners have answered. If that takes long, one on each host warns and names likely causes.

    Open MPI uses every network that two hosts seem to share. Docker's bridge has the same address on every host, but
    reaches only the host itself. If the script has started MPI before `prefer_fast_networks`, it waits forever.
    """
    warns = processes.environment_local_rank() == 0
    message = (
        f"rank {world.rank} hears nothing from the others: they have not started yet, or MPI tries a network that "
        "does not connect the hosts, such as docker's bridge; pick the right one with mpirun --mca btl_tcp_if_include "
        "NETWORK/BITS"
    )
    wait_until(done, lambda: message, 0, warn=log.warning if warns else lambda _: None)


def _keep_running() -> None:
    """Keep MPI running until this process has closed everything, even if Horovod ends it before.

    MPI is finalized by whoever started it. If `hvd.init()` came first, that is a thread of Horovod's. As soon as one
    learner shuts Horovod down, or just ends, these threads call MPI_Finalize on all learners, even on those that still
    train or free their shared memory. The standard guarantees an open session for objects made from it; Open MPI 5 and
    MPICH 4 keep all communicators.
    """
    from mpi4py import MPI

    with suppress(NotImplementedError):  # MPI has no sessions: then dpsgd.init() has to come before hvd.init()
        _sessions.append(MPI.Session.Init())
        processes.at_orderly_exit(_end_session)


def _end_session() -> None:
    if not is_teardown_skipped():
        _sessions[0].Finalize()


def skip_teardown() -> bool:
    """Let Open MPI leave its windows and connections to the operating system at exit. Return whether it can.

    MPI_Finalize frees nothing while a session is open, so ours is never ended. But then it does not tell the launcher
    that this rank has finished either, so that is done separately.
    """
    global _is_teardown_skipped
    if _sessions and not _is_teardown_skipped:
        _is_teardown_skipped = openmpi.report_to_launcher_at_exit()
    return _is_teardown_skipped


def is_teardown_skipped() -> bool:
    """Return whether `skip_teardown` has been called and has succeeded."""
    return _is_teardown_skipped
