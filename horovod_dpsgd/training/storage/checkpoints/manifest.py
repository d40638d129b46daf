"""Name and list the checkpoints of a fixed group, read their manifests, and check the files that these name."""

from __future__ import annotations

import json
import re
import secrets
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.formats import FORMAT
from horovod_dpsgd.system.files import is_half_moved, sha256, write_whole
from horovod_dpsgd.training.migrate import files as migrate

MANIFEST = "manifest.json"
MEAN = "mean.pt"  # in the last checkpoint of each disk that lacks the files of some ranks
NAME = re.compile(r"step-\d{8,}")
SHARD_FILE = re.compile(r"shards/\w+/(\.metadata|\w+\.distcp)")


class Lineage(NamedTuple):
    """Random names that tell whether checkpoints on different disks belong together.

    Attributes:
        run: The `name` that all checkpoints of a run have, and then its `rewinds`, as in "5f3a/2000/1500".
        branch: It changes when the run resumes from a mean, and so computes something else than it would have.
    """

    run: str = ""
    branch: str = ""

    @classmethod
    def new(cls, run: str = "") -> Lineage:
        """Return a new branch of this run, or else of a new one."""
        return cls(run or secrets.token_hex(8), secrets.token_hex(8))

    @property
    def name(self) -> str:
        return self.run.partition("/")[0]

    @property
    def rewinds(self) -> tuple[int, ...]:
        """The steps to which the user has sent the run back."""
        return tuple(map(int, self.run.split("/")[1:]))

    def after(self, rewinds: tuple[int, ...]) -> Lineage:
        return self._replace(run="/".join([self.name, *map(str, rewinds)]))


NO_LINEAGE = Lineage()


@dataclass(frozen=True)
class Manifest:
    """What a checkpoint's manifest stores, and the `folder` that has it.

    Attributes:
        world_size: The number of ranks that have saved it.
        files: Size in bytes and SHA-256 by file name.
        data: The data set's fingerprint.
        is_temporary: See `retention`.
        members: The ranks of each learner, or None if that was not recorded.
        is_sharded: Whether the ranks of a learner have sharded its model.
        disks: The host and the ranks of each folder that got a part of the files. None if one folder got all.
        unsaved: The ranks whose disks have failed when it was saved. `files` lacks theirs.
    """

    folder: Path = field(compare=False)
    step: int
    world_size: int
    files: dict[str, tuple[int, str]] = field(default_factory=dict)
    data: dict[str, Any] = field(default_factory=dict)
    is_temporary: bool = False
    members: list[list[int]] | None = None
    is_sharded: bool = False
    disks: list[tuple[str, list[int]]] | None = None
    lineage: Lineage = NO_LINEAGE
    unsaved: tuple[int, ...] = ()

    @classmethod
    def read(cls, folder: Path) -> Manifest:
        """Read a checkpoint's manifest. Raises ValueError if it is missing or damaged, and DataError if too new."""
        try:
            keys = migrate.manifest(json.loads((folder / MANIFEST).read_text()), folder)
            manifest = cls(
                folder=folder,
                step=int(keys["step"]),
                world_size=int(keys["learners"]),
                files={str(name): (int(size), str(digest)) for name, (size, digest) in keys["files"].items()},
                data=dict(keys["data"]),
                is_temporary=keys["temporary"],
                members=keys["members"],
                is_sharded=keys["sharded"],
                disks=keys["disks"] and [(str(host), list(ranks)) for host, ranks in keys["disks"]],
                lineage=Lineage(**keys["lineage"]),
                unsaved=tuple(keys["unsaved"]),
            )
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            raise ValueError(f"{MANIFEST} cannot be read ({type(error).__name__}: {error})") from error
        own_files = {name for name in manifest.files if not SHARD_FILE.fullmatch(name)}
        if own_files != {file_name(rank) for rank in range(manifest.world_size) if rank not in manifest.unsaved}:
            raise ValueError(f"{MANIFEST} does not name the files of {manifest.world_size} ranks")
        return manifest

    def write(self) -> None:
        """Write the manifest into its folder. Raises OSError."""
        about = {"format": FORMAT, "step": self.step, "learners": self.world_size, "temporary": self.is_temporary}
        layout = {"data": self.data, "members": self.members, "sharded": self.is_sharded, "disks": self.disks}
        keys = {**about, "lineage": self.lineage._asdict(), **layout, "unsaved": self.unsaved, "files": self.files}
        write_whole(self.folder / MANIFEST, json.dumps(keys, indent=1) + "\n")

    def fits(self, members: list[list[int]]) -> bool:
        """Return whether it has a state for each rank of a job. `members` are the ranks of each of its learners."""
        if self.world_size != sum(map(len, members)):
            return False
        if self.members is None:
            return True
        if self.is_sharded:
            return self.members == members
        # The ranks of a learner must have the same model. So learners may be split, but not mixed
        earlier_group: dict[int, frozenset[int]] = {}
        for ranks in self.members:
            earlier_group.update(dict.fromkeys(ranks, frozenset(ranks)))
        return all(earlier_group[ranks[0]].issuperset(ranks) for ranks in members)

    def ranks_here(self) -> list[int]:
        """Return the ranks whose files belong into this folder: those of every disk of which it has any."""
        if not self.disks:
            return [rank for rank in range(self.world_size) if rank not in self.unsaved]
        names = {path.name for path in self.folder.glob("*")} & self.files.keys()
        present = [ranks for _, ranks in self.disks if names & set(map(file_name, ranks))]
        return sorted(chain.from_iterable(present))

    def hosts_beside(self, ranks: Collection[int]) -> str:
        """Name the hosts that have saved other ranks than these."""
        return ", ".join(host for host, saved in self.disks or () if not set(saved) <= set(ranks))

    def of_model(self) -> Manifest:
        """Return the manifest of only those files that `mean_model` reads."""
        if not self.is_sharded:
            return self
        names = [name for name in self.files if name == file_name(0) or name.startswith("shards/model/")]
        return replace(self, files={name: self.files[name] for name in names})

    def damage_of_model(self) -> str | None:
        """Like `damage`, for what `mean_model` reads. That checks a stored mean itself."""
        return None if self._has_only_mean() else self.of_model().damage()

    def _has_only_mean(self) -> bool:
        return not self.ranks_here() and (self.folder / MEAN).exists()

    def damage(self, share: int = 0, shares: int = 1) -> str | None:
        """Return what is wrong with this folder's files, or None. Checks every `shares`-th from `share` on.

        Raises DataError if one cannot be read. That does not show that it is damaged: errors of NFS and Lustre pass.
        """
        names = list(map(file_name, self.ranks_here())) if self.disks else sorted(self.files)
        if not names:
            return "it has only the mean weights" if self._has_only_mean() else "it has no rank's file"
        for name in names[share::shares]:
            path = self.folder / name
            size, digest = self.files[name]
            try:
                if path.stat().st_size != size:
                    return f"{name} has {path.stat().st_size} bytes and not {size}"
                if sha256(path) != digest:
                    return f"{name} has changed since it was written (wrong SHA-256)"
            except (FileNotFoundError, IsADirectoryError) as error:
                return f"{name}: {error.strerror}"
            except OSError as error:
                raise DataError(f"{path} cannot be read. Check the disk, and try again: {error.strerror}") from None
        return None


def file_name(rank: int) -> str:
    return f"learner-{rank:03d}.pt"


def folder_of(checkpoints: Path, step: int) -> Path:
    """Return the folder of the checkpoint of `step`."""
    return checkpoints / f"step-{step:08d}"


def step_of(folder: Path) -> int:
    return int(folder.name.removeprefix("step-"))


def folders(folder: Path) -> list[Path]:
    """Return the checkpoints' folders, the newest first. Other files are ignored."""
    named = (path for path in folder.glob("step-*") if NAME.fullmatch(path.name))
    return sorted((path for path in named if not is_half_moved(path)), key=step_of, reverse=True)
