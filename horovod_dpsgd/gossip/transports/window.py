"""A window of shared memory, in which the learners of a node read each other's weights in place.

Every learner has a few int64 counters and some areas of weights, whose meaning the exchanges define:

    [ counters | ... ] [ area 0 ] [ area 1 ] ...        a page of int64, then the weights' dtype

The memory is freed even after SIGKILL, and other users cannot read it. Without MPI, half of the free space is left to
DataLoader workers, and two torchrun agents on one machine count as two hosts. Sending messages instead gives bitwise
the same results, except that `hierarchical` rounds differently.
"""

import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import cast

import numpy as np
import torch
from torch import Tensor

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.gossip.transports.shared_memory import MPIMemory, allocate
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.waiting import PeerLost

HEADER_BYTES = 4096  # the counters have a page of their own
COUNTERS = 4
LOCK = COUNTERS  # the index of the lock: the int64 after the counters


class NoSharedMemory(MachineError):
    """The learners of a node cannot share enough memory."""


class Window:
    """The counters and weight areas of every learner of this node. Creating and freeing it is collective.

    sizes_of: returns the number of elements of each area of the learner with a given rank.
    is_required: raise NoSharedMemory, on all learners, if a node has no shared memory. Otherwise `problem` says why it
        has none, and each of its learners sees only itself.
    ranks: the learners that this one can read, itself included.
    areas: this learner's own areas, as tensors. MPI's take up no memory until they are written, or `touch` is called.
    """

    def __init__(
        self, learners: Learners, sizes_of: Callable[[int], Sequence[int]], dtype: torch.dtype, is_required: bool = True
    ) -> None:
        self.learners = learners
        self._memory, self.problem = allocate(learners, HEADER_BYTES + sum(sizes_of(learners.rank)) * dtype.itemsize)
        self._pinned: list[int] = []
        if self.problem and is_required:
            self.free(learners)
            raise NoSharedMemory(self.problem)
        parts = self._memory.parts
        self.ranks = set(parts)
        self._counters = {rank: part[: 8 * (LOCK + 1)].view(np.int64) for rank, part in parts.items()}
        self._areas = {rank: _split(part[HEADER_BYTES:], sizes_of(rank), dtype) for rank, part in parts.items()}
        self._counters[learners.rank][:] = 0
        self.areas = self._areas[learners.rank]

    def touch(self) -> None:
        """Zero this learner's areas. Copies skip the padding, and the next free-space check must count the pages."""
        for area in self.areas:
            area.zero_()

    def pin(self) -> None:
        """Pin (page-lock) the memory of this node's learners, so that the GPU copies it asynchronously. Collective.

        This allocates all of it. If pinning fails, copies are slow and the host waits for them; a warning says so.
        """
        self._pin(self.learners.rank)  # before others do, so that its pages lie near this learner (NUMA)
        self.learners.barrier("the pinning of memory")
        for rank in self.ranks - {self.learners.rank}:
            self._pin(rank)

    def _pin(self, rank: int) -> None:
        part = self._memory.parts[rank]
        error = torch.cuda.cudart().cudaHostRegister(part.ctypes.data, part.nbytes, 0)
        if error == torch.cuda.cudart().cudaError.success:
            self._pinned.append(part.ctypes.data)
            return
        warnings.warn(f"shared memory is not pinned: {torch.cuda.CudaError(int(error))}", stacklevel=3)
        with suppress(RuntimeError):  # clears the error: CUDA's runtime keeps it, and the next kernel would raise it
            torch.ones(1, device="cuda")

    # Counters: a learner sets only its own, except under a lock.

    def reset(self, values: dict[int, int]) -> None:
        """Set this learner's counters, by index, while no other learner reads the window. Collective."""
        self.learners.barrier("the start of the exchange")
        for index, value in values.items():
            self.post(index, value)
        self.learners.barrier("the start of the exchange")

    def post(self, index: int, value: int) -> None:
        """Set one of this learner's counters. Whoever reads the new value also sees all earlier writes."""
        self._memory.fence(self.learners.rank)
        self._counters[self.learners.rank][index] = value

    def counters(self, rank: int) -> list[int]:
        """Return a learner's counters. What it wrote before setting them is visible afterwards."""
        counters: list[int] = self._counters[rank][:COUNTERS].tolist()
        self._memory.fence(rank)
        return counters

    def has_reached(self, rank: int, index: int, value: int) -> bool:
        """Return whether a learner's counter is at least `value`. Raises PeerLost if the learner has ended before."""
        if self.counters(rank)[index] >= value:
            return True
        if self.has_ended(rank) and self.counters(rank)[index] < value:  # it may have set the counter meanwhile
            raise PeerLost(f"learner {rank} has ended")
        return False

    def has_ended(self, rank: int) -> bool:
        return rank != self.learners.rank and self._memory.has_ended(rank)

    def count(self, rank: int, index: int) -> None:
        """Add one to a learner's counter. The caller must hold that learner's lock."""
        self._counters[rank][index] += 1

    def area(self, rank: int, area: int) -> Tensor:
        """Return a learner's area, without copying it."""
        return self._areas[rank][area]

    # A lock for each learner's areas. It needs MPI

    def try_lock(self, rank: int) -> bool:
        """Take a learner's lock if it is free; return at once whether it was."""
        taken = self._replace_lock(rank, 0, self.learners.rank + 1)
        self._memory.fence(rank)
        return taken

    def unlock(self, rank: int) -> None:
        """Release a learner's lock, which this learner holds."""
        self._memory.fence(rank)
        self._replace_lock(rank, self.learners.rank + 1, 0)

    def _replace_lock(self, rank: int, old: int, new: int) -> bool:
        """Replace the lock's value `old` by `new`; return False if it had another value.

        Releasing the lock is a compare-and-swap too: MPI's atomic operations are atomic only with respect to each
        other. MPICH reads the value twice, to return it and to compare it. If a plain store released the lock between
        the two, a learner would take it but be told that it failed, and would never release it.
        """
        origin = np.array([new], np.int64)
        compare = np.array([old], np.int64)
        result = np.empty(1, np.int64)
        window = cast(MPIMemory, self._memory).window
        target = self.learners.local_rank_of(rank)
        window.Compare_and_swap(origin, compare, result, target, 8 * LOCK)
        window.Flush(target)
        return bool(result[0] == old)

    def holder(self, rank: int) -> int | None:
        """Return the rank that holds a learner's lock, or None."""
        holder = int(self._counters[rank][LOCK])
        return holder - 1 if holder else None

    def free(self, learners: Learners) -> None:
        """Free the memory; the areas must not be used afterwards. `learners` has the timeout, which differs at exit."""
        if learners.group.uses_mpi:  # MPI would wait for the others without a stall message
            learners.barrier("the end of the exchange")
        for address in self._pinned:
            torch.cuda.cudart().cudaHostUnregister(address)
        # A file's memory goes with the last view of it
        self._counters = {}
        self._areas = {}
        self.areas = []
        self._memory.free()


def _split(memory: np.ndarray, sizes: Sequence[int], dtype: torch.dtype) -> list[Tensor]:
    nbytes = [size * dtype.itemsize for size in sizes]
    used = torch.from_numpy(memory[: sum(nbytes)])  # MPI may round the size up to a whole page
    return [area.view(dtype) for area in used.split(nbytes)]
