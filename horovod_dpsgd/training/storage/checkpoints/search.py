"""Find the checkpoint from which a fixed group resumes: list and check its disks, and let `checkpoint_choice` decide.

If files of the newest are missing, the job goes back to the one before only if it would compute the same again, as
after a kill in the middle of a save. Anything else needs the user's consent.
"""

import hashlib
import socket
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from itertools import chain
from pathlib import Path
from typing import NamedTuple, cast

from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.job.disks import Disks
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.system.checkpoint_choice import Chosen, Held, MixedRuns, NoneIntact, choose_checked, describe
from horovod_dpsgd.training.storage.checkpoints.manifest import Manifest, folder_of, folders, step_of

Say = Callable[[str], None]


class Found(NamedTuple):
    """The checkpoint to resume from, as one job sees it.

    Attributes:
        readable: For each rank of the job, the saved ranks whose files it can read. None if each can read all.
        abandoned: The later ones from which the user has gone back.
        goes_back: Whether the run goes back to it now, and has not done so in an earlier start.
    """

    manifest: Manifest
    readable: list[list[int]] | None = None
    abandoned: tuple[Held, ...] = ()
    goes_back: bool = False

    @property
    def is_complete(self) -> bool:
        """Whether the job can read the file of every rank."""
        return len(self.ranks_in_job()) == self.manifest.world_size

    def fits(self, members: list[list[int]]) -> bool:
        """Return whether each rank can resume from its own state. `members` are the ranks of each learner."""
        return self.manifest.fits(members) and not self.ranks_without_own_file()

    def ranks_in_job(self) -> list[int]:
        """Return the ranks whose files some rank of the job can read."""
        if self.readable is None:
            return list(range(self.manifest.world_size))
        return sorted(set(chain.from_iterable(self.readable)))

    def ranks_without_own_file(self) -> list[int]:
        """Return the ranks of the job whose disks lack the files of their numbers."""
        return [rank for rank, saved in enumerate(self.readable or ()) if rank not in saved]


class _Listed(NamedTuple):
    """A checkpoint on a disk, as far as its manifest tells.

    Attributes:
        has_own_name: Whether its run had a name from its start. Up to format 24, a checksum stands in for one.
    """

    held: Held
    has_own_name: bool


def for_job(
    folder: Path, disks: Disks, say: Say, may_average: bool, members: list[list[int]], step: int | None = None
) -> Found | None:
    """Like `find`, but without `may_average` it raises RecipeError unless each rank has its own state there.

    Args:
        members: The ranks of each learner of the job.
    """
    found = find(folder, disks, say, may_average, step)
    if found and not may_average:
        problem = _misfit(found, disks.learners, members)
        if problem:
            who_has_what = _who_has_what(_list_disks(folder, disks), disks)
            advice = "--resume-average starts them from the mean"
            raise RecipeError(f"{who_has_what}{found.manifest.folder} {problem} {advice}")
    return found


def _misfit(found: Found, ranks: Learners, members: list[list[int]]) -> str:
    manifest = found.manifest
    if manifest.world_size != ranks.size:
        savers = "one rank" if manifest.world_size == 1 else f"{manifest.world_size} ranks"
        return f"was saved by {savers}, but this job has {ranks.size}:"
    if manifest.is_sharded and not found.fits(members):
        return f"was sharded over the ranks {manifest.members}, but this job groups its ranks differently:"
    for rank in found.ranks_without_own_file():
        return (
            f"has no file of rank {rank} on {ranks.hosts[rank]}. To resume exactly, list the hosts in their "
            "earlier order, or copy the file there. Otherwise"
        )
    return ""


def find(folder: Path, disks: Disks, say: Say, may_average: bool = False, step: int | None = None) -> Found | None:
    """Return the checkpoint to resume from, or None if no disk has any. Collective. Raises DataError.

    Args:
        folder: The run's `checkpoints`.
        say: On rank 0 it gets a line for each checkpoint that is skipped or incomplete.
        may_average: Whether the job may do without the files of some ranks.
        step: The step to go back to.
    """
    say = say if disks.learners.rank == 0 else lambda _line: None
    held = _list_disks(folder, disks)
    damaged_disks = cache(partial(_damaged_disks, folder, held, disks, say))

    def damaged(chosen: Chosen) -> list[Held]:
        return [part for part in chosen.parts if part.disk in damaged_disks(part.step)]

    try:
        chosen = choose_checked(held, disks.learners.hosts, damaged, step)
    except MixedRuns as error:
        raise MixedRuns(f"{error}. A host without its folder needs --resume-average") from None
    if not chosen:
        return None
    goes_back = all(each.rewinds != chosen.rewinds for each in held)
    found = _as_job_sees(chosen, folder, disks)._replace(abandoned=chosen.abandoned, goes_back=goes_back)
    if chosen.is_complete:
        return found

    newest = found.manifest
    missing = f"no host of this job has the files of {newest.hosts_beside(found.ranks_in_job())}"
    rest = f"the mean of the other {len(found.ranks_in_job())} of its {newest.world_size} ranks"
    if may_average:
        say(f"warning: {newest.folder} is incomplete: {missing}. The run resumes from {rest}")
        return found

    # Saves that have failed on a disk may have gone on for days
    if not (newest.unsaved or goes_back):
        earlier = [each if each.step < newest.step else replace(each, is_intact=False) for each in held]
        with suppress(NoneIntact):
            previous = cast(Chosen, choose_checked(earlier, disks.learners.hosts, damaged))
            before = _as_job_sees(previous, folder, disks)
            is_same_branch = before.manifest.lineage.branch == newest.lineage.branch
            if before.is_complete and is_same_branch and before.manifest.disks == newest.disks:
                say(f"checkpoint {newest.folder} is skipped: {missing}")
                return before._replace(abandoned=chosen.abandoned)
    advice = "" if newest.unsaved else "To resume exactly, copy the run folder of each host to its replacement. "
    raise DataError(
        f"{_who_has_what(held, disks)}{newest.folder} is incomplete: {missing}. {advice}"
        f"--resume-average resumes after step {newest.step} from {rest}"
    )


def find_alone(folder: Path, say: Say, damage: Callable[[Manifest], str | None]) -> Manifest | None:
    """Like `find`, in one process and one folder, which may lack the files of other hosts.

    Args:
        damage: Returns what is wrong with the files that the caller needs.
    """

    def damaged(chosen: Chosen) -> tuple[Held, ...]:
        problem = _problem(chosen.first.path, damage)
        if problem:
            say(f"checkpoint {chosen.first.path} is damaged and skipped: {problem}")
        return chosen.parts if problem else ()

    chosen = choose_checked(_with_names([_list(folder, 0)]), [socket.gethostname()], damaged)
    return Manifest.read(chosen.first.path) if chosen else None


def _who_has_what(held: list[Held], disks: Disks) -> str:
    """Return a sentence with the newest step of each disk, to begin a message. It is empty for one disk."""
    return "" if disks.is_shared else f"{describe(held, disks.learners.hosts, disks.keepers)}. "


def _list_disks(folder: Path, disks: Disks) -> list[Held]:
    """Return the checkpoints of all disks, none of which is checked yet. Collective."""
    by_disk = disks.by_keepers(partial(_list, folder, disks.learners.rank))
    return _with_names(list(by_disk.values()))


def _list(folder: Path, disk: int) -> list[_Listed]:
    listed = []
    for path in folders(folder):
        held = Held(disk, path, step_of(path), ranks=frozenset())
        try:
            manifest = Manifest.read(path)
        except ValueError:  # its check reports that
            listed.append(_Listed(held, has_own_name=False))
            continue
        lineage = manifest.lineage
        digest = hashlib.sha256(repr(replace(manifest, folder=Path())).encode()).digest()
        held = replace(held, ranks=frozenset(manifest.ranks_here()), size=manifest.world_size, save=digest)
        held = replace(held, run=lineage.name, rewinds=lineage.rewinds)
        listed.append(_Listed(held, has_own_name=bool(lineage.branch)))
    return listed


def _with_names(by_disk: list[list[_Listed]]) -> list[Held]:
    """Name the run of each checkpoint. If one lacks a name, all on its disk get the name that most disks know."""
    names_by_disk = [{each.held.run for each in listed} - {""} for listed in by_disk]
    holders = Counter(chain.from_iterable(names_by_disk))
    named = []
    for listed, names in zip(by_disk, names_by_disk, strict=True):
        held = [each.held for each in listed]
        if not all(each.has_own_name for each in listed):
            run = max(sorted(names or holders), key=holders.__getitem__, default="")
            held = [replace(each, run=run) for each in held]
        named += held
    return named


def _problem(checkpoint: Path, damage: Callable[[Manifest], str | None]) -> str | None:
    try:
        return damage(Manifest.read(checkpoint))
    except ValueError as error:
        return str(error)


def _damaged_disks(folder: Path, held: list[Held], disks: Disks, say: Say, step: int) -> set[int]:
    """Return the disks whose part of a checkpoint is damaged. A disk's ranks divide its files. Collective."""
    learners = disks.learners
    own_ranks = disks.own_ranks
    checkpoint = folder_of(folder, step)

    def check() -> str | None:
        if not any(each.step == step and each.disk == own_ranks[0] for each in held):
            return None
        return _problem(checkpoint, lambda manifest: manifest.damage(own_ranks.index(learners.rank), len(own_ranks)))

    problems: dict[int, str] = {}
    for rank, problem in enumerate(learners.gather(learners.all_or_none(check, "checking a checkpoint"))):
        if problem:
            problems.setdefault(disks.keeper_of[rank], problem)
    for keeper, problem in problems.items():
        place = "" if disks.is_shared else f" on {learners.hosts[keeper]}"
        say(f"checkpoint {checkpoint} is damaged{place} and skipped: {problem}")
    return set(problems)


def _as_job_sees(chosen: Chosen, folder: Path, disks: Disks) -> Found:
    """Return the manifest of the choice, with the files that each rank of the job can read. Collective."""
    first = chosen.first
    by_disk = disks.by_keepers(lambda: Manifest.read(first.path) if disks.learners.rank == first.disk else None)
    manifest = cast(Manifest, by_disk[first.disk])
    manifest = replace(manifest, folder=folder_of(folder, first.step), lineage=manifest.lineage.after(chosen.rewinds))
    ranks_on = {part.disk: sorted(part.ranks) for part in chosen.parts}
    readable = [ranks_on.get(keeper, []) for keeper in disks.keeper_of]
    if all(len(ranks) == manifest.world_size for ranks in readable):
        return Found(manifest)
    return Found(manifest, readable)
