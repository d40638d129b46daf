"""A shared-memory window (MPI RMA) in which the learners of a node read each other's weights in place.

Every learner has a few int64 counters and some areas of weights, whose meaning the exchanges define:

    [ counters | ... ] [ area 0 ] [ area 1 ] ...        a page of int64, then the weights' dtype

The memory comes from `MPI.Win.Allocate_shared`. No call copies anything.
"""

from __future__ import annotations

import mmap
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, cast

import numpy as np
import torch
from torch import Tensor

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.gossip.shared_memory import MAPS, backing_folder, free_space, how_to_enlarge
from horovod_dpsgd.job.learners import Learners

if TYPE_CHECKING:
    from mpi4py import MPI

HEADER_BYTES = 4096  # the counters have a page of their own
COUNTERS = 4
LOCK = COUNTERS  # the index of the lock: the int64 after the counters


class Window:
    """The counters and weight areas of every learner of this node. Creating and freeing it is collective.

    sizes_of: returns the number of elements of each area of the learner with a given rank.
    dtype: any floating-point one.
    areas: this learner's own areas, as tensors. They take up no memory until they are written, or `touch` is called.
    """

    def __init__(self, learners: Learners, sizes_of: Callable[[int], Sequence[int]], dtype: torch.dtype) -> None:
        from mpi4py import MPI  # imported here because importing it starts MPI

        self.learners = learners
        self.dtype = dtype
        nbytes = HEADER_BYTES + sum(sizes_of(learners.rank)) * dtype.itemsize
        _check_free_space(learners, nbytes)
        info = MPI.Info.Create({"alloc_shared_noncontig": "true"})  # each learner's part on pages of its own (NUMA)
        self._shared = MPI.Win.Allocate_shared(nbytes, 1, info, learners.node)
        info.Free()
        self._shared.Lock_all()
        self._local = {
            rank: _Memory(self._shared.Shared_query(learners.local_rank_of(rank))[0], sizes_of(rank), dtype)
            for rank in range(learners.size)
            if learners.shares_memory_with(rank)
        }
        self._own = self._local[learners.rank]
        self._pinned: list[int] = []
        self._own.counters[:] = 0
        self.areas = self._own.areas

    def touch(self) -> None:
        """Allocate this learner's pages now, so that the free-space check of the next window counts them."""
        for area in self.areas:
            area.zero_()

    def pin(self) -> None:
        """Pin (page-lock) the memory of this node's learners, so that the GPU copies it asynchronously. Collective.

        This allocates all of it. If pinning fails, copies are slow and the host waits for them; a warning says so.
        """
        self._pin(self._own)  # before others do, so that its pages lie near this learner (NUMA)
        self.learners.barrier("the pinning of memory")
        for memory in self._local.values():
            if memory is not self._own:
                self._pin(memory)

    def _pin(self, memory: _Memory) -> None:
        error = torch.cuda.cudart().cudaHostRegister(memory.address, memory.nbytes, 0)
        if error == torch.cuda.cudart().cudaError.success:
            self._pinned.append(memory.address)
            return
        warnings.warn(f"shared memory is not pinned: {torch.cuda.CudaError(int(error))}", stacklevel=3)
        with suppress(RuntimeError):  # clears the error: CUDA's runtime keeps it, and the next kernel would raise it
            torch.ones(1, device="cuda")

    # Counters: a learner sets only its own, except under a lock.

    def post(self, index: int, value: int) -> None:
        """Set one of this learner's counters. Whoever reads the new value also sees all earlier writes."""
        self._shared.Sync()  # a full memory barrier
        self._own.counters[index] = value

    def counters(self, rank: int) -> list[int]:
        """Return a learner's counters. What it wrote before setting them is visible afterwards."""
        counters: list[int] = self._local[rank].counters[:COUNTERS].tolist()
        self._shared.Sync()
        return counters

    def count(self, rank: int, index: int) -> None:
        """Add one to a learner's counter. The caller must hold that learner's lock."""
        self._local[rank].counters[index] += 1

    def area(self, rank: int, area: int) -> Tensor:
        """Return a learner's area, without copying it."""
        return self._local[rank].areas[area]

    # A lock for each learner's areas

    def try_lock(self, rank: int) -> bool:
        """Take a learner's lock if it is free; return at once whether it was."""
        taken = self._replace_lock(rank, 0, self.learners.rank + 1)
        if taken:
            self._shared.Sync()
        return taken

    def unlock(self, rank: int) -> None:
        """Release a learner's lock, which this learner holds."""
        self._shared.Sync()
        self._replace_lock(rank, self.learners.rank + 1, 0)

    def _replace_lock(self, rank: int, old: int, new: int) -> bool:
        """Replace the lock's value `old` by `new`; return False if it had another value.

        Releasing the lock is a compare-and-swap too: MPI's atomic operations are atomic only with respect to each
        other. MPICH reads the value twice, to return it and to compare it. If a plain store released the lock between
        the two, a learner would take it but be told that it failed, and would never release it.
        """
        origin, compare, result = np.array([new], np.int64), np.array([old], np.int64), np.empty(1, np.int64)
        target = self.learners.local_rank_of(rank)
        self._shared.Compare_and_swap(origin, compare, result, target, 8 * LOCK)
        self._shared.Flush(target)
        return bool(result[0] == old)

    def holder(self, rank: int) -> int | None:
        """Return the rank that holds a learner's lock, or None."""
        holder = int(self._local[rank].counters[LOCK])
        return holder - 1 if holder else None

    def free(self) -> None:
        """Free the memory, when all learners have called this. The areas must not be used afterwards."""
        for address in self._pinned:
            torch.cuda.cudart().cudaHostUnregister(address)
        self._shared.Unlock_all()
        self._shared.Free()


def _check_free_space(learners: Learners, nbytes: int) -> None:
    """Raise MachineError, on all learners, if a node lacks shared memory for `nbytes` per learner. Collective.

    MPI does not report this well: if /dev/shm is too small, Open MPI 5.0.11 fails on one learner and leaves the others
    in the call, and with MPICH the first write ends the process by SIGBUS.
    """
    from mpi4py import MPI

    trial = MPI.Win.Allocate_shared(mmap.PAGESIZE, 1, comm=learners.node)  # shows in which folder MPI puts windows
    address = np.frombuffer(cast(memoryview, trial.tomemory()), np.uint8).ctypes.data
    folder = backing_folder(address, MAPS.read_text())
    trial.Free()
    needed = sum(learners.gather_on_node(nbytes))
    for rank, (its_need, (its_free, place)) in enumerate(learners.gather((needed, free_space(folder)))):
        if its_need > its_free:
            raise MachineError(
                f"the weights of the learners on {learners.hosts[rank]} need {its_need / 1e6:.3g} MB of shared memory, "
                f"and {place or 'it'} has {its_free / 1e6:.3g} MB free: start fewer learners a node"
                + (f", or {how_to_enlarge(place)}" if place else "")
            )


class _Memory:
    """One learner's part of the window, mapped into this process."""

    def __init__(self, memory: MPI.buffer, sizes: Sequence[int], dtype: torch.dtype) -> None:
        raw = np.frombuffer(cast(memoryview, memory), np.uint8)
        self.address, self.nbytes = raw.ctypes.data, raw.nbytes
        self.counters = raw[:HEADER_BYTES].view(np.int64)
        nbytes = [size * dtype.itemsize for size in sizes]
        weights = torch.from_numpy(raw[HEADER_BYTES:][: sum(nbytes)])  # MPI may round the size up to a whole page
        self.areas = [area.view(dtype) for area in weights.split(nbytes)]
