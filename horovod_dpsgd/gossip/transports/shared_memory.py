"""Two kinds of memory that the learners of a node share: MPI's window, and unnamed files in /dev/shm.

Free space is checked before use, since writing to shared memory that is missing ends in a SIGBUS.
"""

import ctypes
import mmap
import os
import re
import tempfile
from pathlib import Path
from typing import IO, NamedTuple, cast

import numpy as np

from horovod_dpsgd.job.groups import openmpi
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.system import cgroups

FOLDER = "/dev/shm"
MAPS = Path("/proc/self/maps")
CGROUP = "the job's share of memory (cgroup)"
# The first page of each learner's part is its header. `FileMemory` keeps these two in it, behind the window's counters
SEMAPHORE = 1024
TOKEN = 2048

_libc = ctypes.CDLL(None)


class Memory:
    """Private memory, for a learner that shares none. parts: the bytes of each learner that this one can read."""

    def __init__(self, learners: Learners, nbytes: int) -> None:
        self.parts = {learners.rank: np.frombuffer(mmap.mmap(-1, nbytes, mmap.MAP_PRIVATE), np.uint8)}

    def fence(self, rank: int) -> None:
        """Keep this learner's earlier reads and writes of a part from being reordered with its later ones."""

    def has_ended(self, rank: int) -> bool:
        """Return whether a learner is known to have ended or to have freed its part. The part stays readable."""
        return False

    def free(self) -> None:
        self.parts = {}


class MPIMemory(Memory):
    """Memory from `MPI.Win.Allocate_shared`. Creating and freeing it is collective on the node."""

    def __init__(self, learners: Learners, nbytes: int) -> None:
        from mpi4py import MPI  # imported here because importing it starts MPI

        info = MPI.Info.Create({"alloc_shared_noncontig": "true"})  # each learner's part on pages of its own (NUMA)
        self.window = MPI.Win.Allocate_shared(nbytes, 1, info, learners.node)
        info.Free()
        self.window.Lock_all()
        self.parts = {
            rank: np.frombuffer(cast(memoryview, self.window.Shared_query(local_rank)[0]), np.uint8)
            for local_rank, rank in enumerate(learners.local_ranks)
        }

    def fence(self, rank: int) -> None:
        self.window.Sync()

    def free(self) -> None:
        self.window.Unlock_all()
        self.window.Free()


class Address(NamedTuple):
    """How to open another process's file, and to recognize it: in another container the path means something else."""

    path: str
    stat: os.stat_result
    token: bytes


class FileMemory(Memory):
    """A file for each learner. It has no name, so only its user can open it, and it goes with the last process."""

    def __init__(self) -> None:
        self.parts = {}
        self._files: dict[int, IO[bytes]] = {}
        self._semaphores: dict[int, ctypes.c_void_p] = {}

    def create(self, rank: int, nbytes: int) -> Address:
        """Create this learner's part. Raises OSError."""
        file = self._files[rank] = tempfile.TemporaryFile(dir=FOLDER)  # noqa: SIM115
        descriptor = file.fileno()
        token = os.urandom(16)
        os.posix_fallocate(descriptor, 0, nbytes)  # fails now if others have taken the space since the check
        os.pwrite(descriptor, token, TOKEN)
        os.lockf(descriptor, os.F_LOCK, 0)  # held until the process ends; forked workers do not inherit it
        self._map(rank)
        if _libc.sem_init(self._semaphores[rank], 1, 0):
            raise OSError("processes cannot share a semaphore")
        return Address(f"/proc/{os.getpid()}/fd/{descriptor}", os.fstat(descriptor), token)

    def open(self, rank: int, address: Address) -> None:
        """Map another learner's part. Raises OSError."""
        if os.path.samestat(os.stat(address.path), address.stat):
            file = self._files[rank] = open(address.path, "r+b")  # noqa: SIM115
            if os.pread(file.fileno(), len(address.token), TOKEN) == address.token:
                return self._map(rank)
        raise OSError(f"{address.path} is not the file of learner {rank}")

    def _map(self, rank: int) -> None:
        self.parts[rank] = np.frombuffer(mmap.mmap(self._files[rank].fileno(), 0), np.uint8)
        self._semaphores[rank] = ctypes.c_void_p(self.parts[rank].ctypes.data + SEMAPHORE)

    def fence(self, rank: int) -> None:
        # Python has no memory fence, and ARM reorders both reads and writes. POSIX guarantees that these two calls
        # synchronize memory: a release, then an acquire. Unlike a lock they never wait for a learner that has stopped
        _libc.sem_post(self._semaphores[rank])
        _libc.sem_trywait(self._semaphores[rank])

    def has_ended(self, rank: int) -> bool:
        try:
            os.lockf(self._files[rank].fileno(), os.F_TEST, 0)
        except BlockingIOError, PermissionError:  # still locked
            return False
        return True

    def free(self) -> None:
        self.parts = {}
        self._semaphores = {}
        for file in self._files.values():
            file.close()


def allocate(learners: Learners, nbytes: int) -> tuple[Memory, str]:
    """Return `nbytes` for this learner, and why some node has no shared memory ("" if all have it). Collective.

    The learners of such a node get private memory.
    """
    memory: Memory | None = None
    problem = _lack_of_windows(learners) or lack_of_space(learners, nbytes)
    if not learners.group.uses_mpi:
        memory, problem = _by_files(learners, nbytes, problem)
    elif not problem:  # else Open MPI 5.0.11 fails on one learner and leaves the others in the call; MPICH is silent
        memory = MPIMemory(learners, nbytes)
    problems = learners.gather(problem and f"the ranks on {learners.hosts[learners.rank]} {problem}")
    if memory and any(problems[rank] for rank in learners.local_ranks):
        memory.free()
        memory = None
    return memory or Memory(learners, nbytes), next(filter(None, problems), "")


def _by_files(learners: Learners, nbytes: int, problem: str) -> tuple[Memory | None, str]:
    memory = FileMemory()
    address = None
    is_alone = learners.local_size == 1
    try:
        address = None if problem or is_alone else memory.create(learners.rank, nbytes)
    except OSError as error:
        problem = f"cannot allocate shared memory in {FOLDER} ({error})"
    addresses = learners.gather(address)
    try:
        for rank in learners.local_ranks:
            if rank != learners.rank and addresses[rank]:
                memory.open(rank, addresses[rank])
    except OSError as error:
        problem = f"cannot open each other's memory, as in separate containers ({error})"
    return (None, "") if is_alone else (memory, problem)


def _lack_of_windows(learners: Learners) -> str:
    """Return why Open MPI's settings allow no shared window, or "". All ranks get the same answer. Collective."""
    if learners.group.name.startswith("Open MPI"):
        for reason in learners.gather(openmpi.why_no_shared_windows()):
            if reason:
                return f"cannot share memory, as {reason}"
    return ""


def lack_of_space(learners: Learners, nbytes: int) -> str:
    """Return "" if `nbytes` of each of this node's learners fit into shared memory, else what lacks. Collective."""
    # Without MPI a script could do with messages, and must not fail because its DataLoader finds no shared memory
    folder = FOLDER
    share = 0.5
    reserve = ", half of which is left to data loaders"
    if learners.group.uses_mpi:
        trial = MPIMemory(learners, mmap.PAGESIZE)  # shows in which folder MPI puts windows
        folder = backing_folder(trial.parts[learners.rank].ctypes.data, MAPS.read_text())
        share = 1
        reserve = ""
        trial.free()
    sizes, spaces = zip(*learners.gather_on_node((nbytes, free_space(folder))), strict=True)
    needed = sum(sizes)
    free, limit = min(spaces)
    if needed <= share * free:
        return ""
    remedies = {CGROUP: ", or ask for more memory (docker: --memory, Slurm: --mem)", "": ""}
    remedy = remedies.get(limit, f", or enlarge {limit} (docker: --shm-size)")
    return (
        f"need {needed / 1e6:.3g} MB of shared memory, and {limit or 'it'} has {free / 1e6:.3g} MB free{reserve}: "
        f"start fewer ranks per host{remedy}"
    )


def backing_folder(address: int, maps: str) -> str:
    """Return the folder of the file that is mapped at `address`, or "" for private memory.

    maps: the content of /proc/self/maps.
    """
    for line in maps.splitlines():
        first, end = line[: line.index(" ")].split("-")
        if int(first, 16) <= address < int(end, 16):
            return os.path.dirname("".join(line.split(maxsplit=5)[5:]).removesuffix(" (deleted)"))
    return ""


def free_space(folder: str) -> tuple[int, str]:
    """Return the bytes free for shared memory with files in `folder`, and what limits them: `folder` or CGROUP.

    The least of three counts: a tmpfs may promise more than the machine has, and the machine may have more than the job
    may use.
    """
    free = 1024 * int(re.findall(r"MemAvailable:\s*(\d+)", Path("/proc/meminfo").read_text())[0])
    if os.path.isdir(folder):  # one learner alone on its node gets private memory
        disk = os.statvfs(folder)
        free = min(free, disk.f_bavail * disk.f_frsize)
    share = cgroups.free_memory()
    return (int(share), CGROUP) if share < free else (free, folder)
