"""Find out which ranks of a fixed group see the same run folder.

Hosts without a shared file system have one folder each, under the same path. Here each such folder is called a disk.
"""

from __future__ import annotations

import os
import secrets
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from horovod_dpsgd.errors import RecipeError, UserError
from horovod_dpsgd.job.learners import Learners

CACHE_SECONDS = 10.0  # for which a network file system may hide a file that another host has created

Result = TypeVar("Result")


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
        """Return the disks of a folder that rank 0 has. Others create it if needed. Collective. Raises RecipeError."""
        learners = learners.without_timeout()
        prefix = learners.broadcast(f".seen-by-{secrets.token_hex(8)}-")
        markers = [folder / f"{prefix}{rank}" for rank in range(learners.size)]
        own = markers[learners.rank]

        def mark(is_wanted: bool) -> None:
            try:
                if is_wanted:
                    folder.mkdir(parents=True, exist_ok=True)
                    own.touch()
            except OSError as error:
                host = f" on {learners.hosts[learners.rank]}" if learners.rank else ""
                raise RecipeError(f"cannot write to {folder}{host}: {error.strerror}") from error

        try:
            learners.all_or_none(lambda: mark(learners.rank == 0), "finding the run folder")
            sees_first = learners.gather(_appears(markers[0]))
            if all(sees_first):
                return cls.shared(learners)
            learners.all_or_none(lambda: mark(not sees_first[learners.rank]), "finding the run folder")
            keeper = 0
            if not sees_first[learners.rank]:
                _appears(markers[sees_first.index(False)])
                names = os.listdir(folder)
                keeper = next(rank for rank, marker in enumerate(markers) if marker.name in names)
            return cls(learners, tuple(learners.gather(keeper)))
        finally:
            if os.path.exists(own):
                own.unlink()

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

    def by_keepers(self, work: Callable[[], Result]) -> dict[int, Result]:
        """Call `work` once for each disk. Return the results by keeper, or raise its UserError, on every rank."""
        learners = self.learners

        def attempt() -> Result | None:
            try:
                return work() if self.is_keeper else None
            except UserError as error:
                if learners.rank == 0:
                    raise
                raise UserError(f"on {learners.hosts[learners.rank]}: {error}") from error

        results = learners.gather(learners.all_or_none(attempt, "using the run folder"))
        return {keeper: results[keeper] for keeper in self.keepers}


def source_among(held: Mapping[int, object]) -> int | None:
    """Return the first rank that has any checkpoint, given what each has. Its folder decides which run is meant."""
    return next((rank for rank, checkpoints in held.items() if checkpoints), None)


def _appears(path: Path) -> bool:
    """Return whether the path exists, or appears while a network file system's cache may be out of date."""
    end = time.monotonic() + CACHE_SECONDS
    while not path.exists():
        if time.monotonic() > end:
            return False
        with suppress(OSError):
            os.listdir(path.parent)  # refreshes the cache
        time.sleep(0.1)
    return True
