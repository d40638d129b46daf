"""Find out which ranks of a fixed group see the same folder, and send files to those that do not.

Hosts without a shared file system have one folder each, under the same path. Here each such folder is called a disk.
"""

from __future__ import annotations

import logging
import os
import secrets
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path

import torch

from horovod_dpsgd.errors import MachineError, RecipeError
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.system import mounts

log = logging.getLogger(__name__)

CACHE_SECONDS = 10.0  # for which a network file system may hide a file that another host has created
PIECE_BYTES = 2**26  # of a file that are in memory at once
SCHEDULER_VARIABLES = ("SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID")


@dataclass(frozen=True)
class Disks:
    """The disks of a job.

    Attributes:
        keeper_of: For each rank, the first rank of its disk. That one writes what a folder has only once.
    """

    learners: Learners
    keeper_of: tuple[int, ...]

    @classmethod
    def shared(cls, learners: Learners) -> Disks:
        return cls(learners.without_timeout(), (0,) * learners.size)

    @classmethod
    def find(cls, folder: Path, learners: Learners) -> Disks:
        """Return the disks of a folder, which is created if needed. Collective. Raises RecipeError."""
        learners = learners.without_timeout()
        name = learners.broadcast(f".seen-by-{secrets.token_hex(8)}")
        sign = folder / f"{name}-first"
        # Nobody looks in here before the wait for the sign is over, so no mount can have cached its listing
        markers = folder / name
        own = markers / str(learners.rank)

        def touch(*paths: Path) -> None:
            try:
                for path in paths:
                    path.parent.mkdir(parents=True, exist_ok=True)
                    path.touch()
            except OSError as error:
                raise RecipeError(f"cannot write to {folder}: {error.strerror}") from error

        has_marker = learners.rank == 0
        try:
            learners.all_or_none(lambda: touch(own, sign) if has_marker else None, "finding the run folder")
            sees_first = _who_sees(sign, learners)
            if all(sees_first):
                return cls.shared(learners)
            is_elsewhere = not sees_first[learners.rank]
            has_marker |= is_elsewhere
            learners.all_or_none(lambda: touch(own) if is_elsewhere else None, "finding the run folder")
            _who_sees(markers / str(sees_first.index(False)) if is_elsewhere else sign, learners)
            keeper = 0
            if is_elsewhere:
                keeper = min(int(marker) for marker in {own.name, *os.listdir(markers)} if marker.isdigit())
            return cls(learners, tuple(learners.gather(keeper)))
        finally:
            if has_marker:
                shutil.rmtree(markers, ignore_errors=True)  # several ranks may delete it at once
            if learners.rank == 0 and os.path.exists(sign):
                sign.unlink()

    @property
    def keepers(self) -> list[int]:
        return sorted(set(self.keeper_of))

    @property
    def is_shared(self) -> bool:
        return len(self.keepers) == 1

    @property
    def is_keeper(self) -> bool:
        return self.learners.rank in self.keepers

    @property
    def own_ranks(self) -> list[int]:
        """The ranks that see this rank's folder."""
        return self.ranks_of(self.keeper_of[self.learners.rank])

    def ranks_of(self, keeper: int) -> list[int]:
        return [rank for rank, its_keeper in enumerate(self.keeper_of) if its_keeper == keeper]

    def by_keepers[Result](self, work: Callable[[], Result]) -> dict[int, Result]:
        """Call `work` once for each disk, and return the results by keeper on every rank.

        If it raises a UserError or an OSError, all ranks raise a UserError.
        """

        def attempt() -> Result | None:
            try:
                return work() if self.is_keeper else None
            except OSError as error:
                raise MachineError(f"cannot use the run's folder: {error}") from error

        results = self.learners.gather(self.learners.all_or_none(attempt, "using the run folder"))
        return {keeper: results[keeper] for keeper in self.keepers}


def warn_if_lost_at_requeue(folder: Path, learners: Learners) -> None:
    """Warn if a scheduler has started this job, and its checkpoints are on a node's own disk. Collective."""
    is_at_risk = any(name in os.environ for name in SCHEDULER_VARIABLES) and mounts.is_local(folder)
    # A node that exports its disk may be missing from the next allocation, but its files are not
    if all(learners.gather(is_at_risk)) and learners.rank == 0:
        log.warning(
            "warning: %s is on the own disk of %s. If the scheduler starts this job again on other nodes, it will "
            "find no checkpoint there. Use a shared file system",
            folder,
            ", ".join(dict.fromkeys(learners.hosts)),
        )


def broadcast_file(path: Path, source: int, learners: Learners) -> Iterator[bytearray]:
    """Yield the file of rank `source` on all ranks, in at least one piece. Collective: each must take all pieces."""
    with path.open("rb") if learners.rank == source else nullcontext() as file:  # once, since it may be replaced
        size = learners.broadcast(file and os.fstat(file.fileno()).st_size, source)
        for start in range(0, max(size, 1), PIECE_BYTES):
            piece = bytearray(min(PIECE_BYTES, size - start))
            if learners.broadcast(file and file.readinto(piece), source) < len(piece):
                raise MachineError(f"{path} on {learners.hosts[source]} has become shorter while it was being sent")
            if piece:
                learners.broadcast_(torch.frombuffer(piece, dtype=torch.uint8), source)
            yield piece


def _who_sees(path: Path, learners: Learners) -> list[bool]:
    """Return for each rank whether it finds its `path`. Collective. Only a network file system may need time."""
    end = time.monotonic() + (0 if mounts.is_local(path) else CACHE_SECONDS)
    while True:
        with suppress(OSError):
            os.listdir(path.parent)  # refreshes the cache
        is_seen = os.path.exists(path)
        answers = learners.gather((is_seen, is_seen or time.monotonic() >= end))
        if all(is_final for _, is_final in answers):
            return [is_seen for is_seen, _ in answers]
        time.sleep(0.1)
