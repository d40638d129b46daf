"""Create and release MPI windows that span several nodes.

With a Mellanox card, Open MPI gives such windows to UCX, whatever `pml` is chosen. `MPI_Win_free` can then hang: it
closes its connections after its barrier, and waits for answers from ranks that no longer give any. So a UCX window is
never freed, not even by `MPI_Finalize`. It is kept for the next request, so that memory and connections do not grow
when optimizers come and go.

Each rank of Open MPI chooses the component for a window by itself, and UCX locks the window's memory. If ranks choose
differently, or one cannot lock that much, the others wait in `MPI_Win_create` forever. So each rank first rehearses
with a window of its own, and they create the common one only if their outcomes agree.
"""

from __future__ import annotations

import functools
import math
import mmap
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, NamedTuple, cast

import numpy as np
import torch

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job.groups import mpi, openmpi
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.system import rdma

if TYPE_CHECKING:
    from mpi4py import MPI

Purpose = Literal["packets", "inboxes", "pinned inboxes", "counter"]
WHAT = "the creation of a window"


class NoWindow(MachineError):
    """Says why this job has no window that suits it. It is raised on all ranks."""


class _Use(NamedTuple):
    """What two requests must have in common, on every rank, to share a window."""

    purpose: Purpose
    rank: int
    size: int


@dataclass(eq=False)
class MPIWindow:
    """An MPI window and this rank's memory in it. Get one from `acquire`.

    Attributes:
        handle: mpi4py's window.
        memory: This rank's bytes. There may be more than were requested.
        name: The same on all ranks of the window, and on no others.
        use: Which later requests may get this window.
    """

    handle: MPI.Win
    memory: np.ndarray
    name: str
    use: _Use

    def release(self, learners: Learners) -> None:
        """Give the window up, after this rank has ended its access epochs. Collective."""
        if component_of(self.handle) == "ucx" and mpi.skip_teardown():
            learners.world.Barrier()  # as in Free: other ranks may need this one's answer to complete their Puts
            _idle.append(self)
        else:
            self.handle.Free()


_idle: list[MPIWindow] = []


def acquire(learners: Learners, nbytes: int, purpose: Purpose) -> MPIWindow:
    """Return a window whose first `nbytes` on this rank are zeros. Collective.

    No rank may access another's memory before all have returned.

    Raises:
        NoWindow: If MPI cannot create it on every rank.
    """
    use = _Use(purpose, learners.rank, learners.size)
    idle = sorted((window for window in _idle if window.use == use), key=lambda window: len(window.memory))
    large_enough = {window.name for window in idle if len(window.memory) >= nbytes}
    everyone = learners.gather((large_enough, uuid.uuid4().hex), WHAT)
    for window in idle:
        if all(window.name in names for names, _ in everyone):
            _idle.remove(window)
            window.memory[:nbytes] = 0
            return window

    if idle and not large_enough:
        # Windows that a growing model has outgrown then add up to less than the newest one
        nbytes = max(nbytes, 2 * len(idle[-1].memory))
    handle, memory = _create(learners, nbytes, purpose)
    _, name = everyone[0]
    return MPIWindow(handle, memory, name, use)


def _create(learners: Learners, nbytes: int, purpose: Purpose) -> tuple[MPI.Win, np.ndarray]:
    from mpi4py import MPI

    if purpose == "pinned inboxes":
        memory = torch.zeros(nbytes, dtype=torch.uint8, device="cpu", pin_memory=True).numpy()
    else:  # pages that are never written take no memory
        memory = np.frombuffer(mmap.mmap(-1, max(1, nbytes), mmap.MAP_PRIVATE), np.uint8)
    # Open MPI 4 may refuse a window of one rank where that of all would work
    if learners.nodes > 1 and learners.group.name.startswith("Open MPI") and MPI.get_vendor()[1] >= (5,):
        _rehearse(learners, memory)

    with _refused_together(learners):
        if purpose == "counter":  # on one node, atomic operations on MPI's own memory need no help from their target
            handle = MPI.Win.Allocate(nbytes, comm=learners.world)
            memory = np.frombuffer(cast(memoryview, handle.tomemory()), np.uint8)
            memory[:] = 0
        else:  # not Win.Allocate, for which Open MPI takes room in /dev/shm, and which cannot pin memory for a GPU
            handle = MPI.Win.Create(memory, comm=learners.world)
    return handle, memory


def _rehearse(learners: Learners, memory: np.ndarray) -> None:
    """Raise NoWindow unless every rank can make a window of its memory, with the same component. Collective."""
    from mpi4py import MPI

    with _refused_together(learners):
        status = _status_of_first_window()
        if status != MPI.SUCCESS:
            raise MPI.Exception(status)
        component = _component_for(memory)
    uses_ucx = learners.gather(component == "ucx", WHAT)
    if any(uses_ucx) and not all(uses_ucx):
        with_ucx = learners.hosts[uses_ucx.index(True)]
        without = learners.hosts[uses_ucx.index(False)]
        raise NoWindow(f"Open MPI gives windows to UCX on {with_ucx}, but not on {without}; {openmpi.TCP_ADVICE}")


@functools.cache
def _status_of_first_window() -> int:
    """Try the smallest window, once. If the first UCX window of a process fails, Open MPI crashes at the next."""
    from mpi4py import MPI

    try:
        _component_for(np.zeros(1, np.uint8))
    except MPI.Exception as error:
        return error.error_code
    return MPI.SUCCESS


def _component_for(memory: np.ndarray) -> str:
    """Create and free a window of this rank alone, and return its component. It has no connections to hang on."""
    from mpi4py import MPI

    handle = MPI.Win.Create(memory, comm=MPI.COMM_SELF)
    component = component_of(handle)
    handle.Free()
    return component


@contextmanager
def _refused_together(learners: Learners) -> Iterator[None]:
    """Raise NoWindow on all ranks if MPI reports an error inside the block on any of them. Collective."""
    from mpi4py import MPI

    own_refusal = ""
    try:
        yield
    except MPI.Exception as error:
        own_refusal = f"MPI refuses a window on {learners.hosts[learners.rank]} ({error})"
        if rdma.active_cards() and rdma.lockable_bytes() < math.inf:
            own_refusal += f", where {rdma.memory_limit_advice()}. If messages fail too, use horovodrun --tcp"
    for refusal in learners.gather(own_refusal, WHAT):
        if refusal:
            raise NoWindow(refusal)


def component_of(handle: MPI.Win) -> str:
    """Return the `osc` component of Open MPI that serves a window, such as "ucx" or "rdma", or "" if unknown."""
    component, found, _ = handle.Get_name().partition(" window ")  # Open MPI names it "ucx window 5"
    return component if found else ""
