"""Create and release MPI windows that span several nodes.

With a Mellanox card, Open MPI gives such windows to UCX, whatever `pml` is chosen. `MPI_Win_free` can then hang: it
closes its connections after its barrier, and waits for answers from ranks that no longer give any. So a UCX window is
never freed, not even by `MPI_Finalize`. It is kept for the next request, so that memory and connections do not grow
when optimizers come and go.
"""

from __future__ import annotations

import mmap
import uuid
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, NamedTuple, cast

import numpy as np
import torch

from horovod_dpsgd.job.groups import mpi
from horovod_dpsgd.job.learners import Learners

if TYPE_CHECKING:
    from mpi4py import MPI

Purpose = Literal["packets", "inboxes", "pinned inboxes", "counter"]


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
        MPI.Exception: If MPI cannot create a window.
    """
    use = _Use(purpose, learners.rank, learners.size)
    idle = sorted((window for window in _idle if window.use == use), key=lambda window: len(window.memory))
    large_enough = {window.name for window in idle if len(window.memory) >= nbytes}
    everyone = learners.gather((large_enough, uuid.uuid4().hex), "the creation of a window")
    for window in idle:
        if all(window.name in names for names, _ in everyone):
            _idle.remove(window)
            window.memory[:nbytes] = 0
            return window

    if idle and not large_enough:
        # Windows that a growing model has outgrown then add up to less than the newest one
        nbytes = max(nbytes, 2 * len(idle[-1].memory))
    handle, memory = _create(learners.world, nbytes, purpose)
    _, name = everyone[0]
    return MPIWindow(handle, memory, name, use)


def _create(world: MPI.Intracomm, nbytes: int, purpose: Purpose) -> tuple[MPI.Win, np.ndarray]:
    from mpi4py import MPI

    if purpose == "counter":  # on one node, atomic operations on MPI's own memory need no help from their target
        handle = MPI.Win.Allocate(nbytes, comm=world)
        memory = np.frombuffer(cast(memoryview, handle.tomemory()), np.uint8)
        memory[:] = 0
        return handle, memory
    # Not Win.Allocate, for which Open MPI takes room in /dev/shm, and which cannot pin memory for a GPU
    if purpose == "pinned inboxes":
        memory = torch.zeros(nbytes, dtype=torch.uint8, device="cpu", pin_memory=True).numpy()
    else:  # pages that are never written take no memory
        memory = np.frombuffer(mmap.mmap(-1, max(1, nbytes), mmap.MAP_PRIVATE), np.uint8)
    return MPI.Win.Create(memory, comm=world), memory


def component_of(handle: MPI.Win) -> str:
    """Return the `osc` component of Open MPI that serves a window, such as "ucx" or "rdma", or "" if unknown."""
    component, found, _ = handle.Get_name().partition(" window ")  # Open MPI names it "ucx window 5"
    return component if found else ""
