"""Find the checkpoint from which a fixed group resumes: the newest that any of its disks holds.

If files of it are missing, the job goes back to the one before only if it would compute the same again, as after a kill
in the middle of a save. Anything else needs the user's consent, which deleting on the disk of rank 0 also gives.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.job.disks import Disks
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.system import witness
from horovod_dpsgd.training.storage import user_files
from horovod_dpsgd.training.storage.checkpoints.manifest import Manifest, folder_of, folders, step_of

Say = Callable[[str], None]


class _Part(NamedTuple):
    """What a disk has of one checkpoint.

    Attributes:
        ranks: Those whose files it has intact.
        problem: Why it has none, if they are damaged.
    """

    manifest: Manifest | None
    ranks: list[int]
    problem: str | None


def for_job(folder: Path, disks: Disks, say: Say, may_average: bool, members: list[list[int]]) -> Manifest | None:
    """Like `find`, but without `may_average` it raises RecipeError unless each rank has its own state there.

    Args:
        members: The ranks of each learner of the job.
    """
    if not disks.is_shared:
        _set_aside_deleted(folder, disks)
    manifest = find(folder, disks, say, may_average)
    if not manifest:
        return None
    problem = "" if may_average else _misfit(manifest, disks.learners, members)
    if problem:
        advice = "--resume-average starts them from the mean"
        raise RecipeError(f"{_who_has_what(folder, disks)}{manifest.folder} {problem} {advice}")
    return manifest


def _set_aside_deleted(folder: Path, disks: Disks) -> None:
    """Go back on all disks if the last checkpoints were deleted from that of rank 0. Collective."""
    steps_of_first = disks.by_keepers(partial(_steps, folder))[0]
    if not steps_of_first:
        return

    def later() -> list[Path]:
        return [path for path in folders(folder) if step_of(path) > steps_of_first[0]]

    def was_deleted(newest: Manifest | str) -> bool:
        return isinstance(newest, Manifest) and newest.step <= witness.last_saved(folder, newest.lineage.branch)

    newest_of = disks.by_keepers(lambda: next(map(_read, later()), ""))
    keepers = disks.learners.by_first(lambda: [keeper for keeper in newest_of if was_deleted(newest_of[keeper])])

    def set_aside() -> None:
        if disks.learners.rank in keepers:
            for path in later():
                user_files.set_aside(path)

    disks.by_keepers(set_aside)


def _misfit(manifest: Manifest, ranks: Learners, members: list[list[int]]) -> str:
    if manifest.learners != ranks.size:
        savers = "one rank" if manifest.learners == 1 else f"{manifest.learners} ranks"
        return f"was saved by {savers}, but this job has {ranks.size}:"
    if manifest.is_sharded and not manifest.fits(members):
        return f"was sharded over the ranks {manifest.members}, but this job groups its ranks differently:"
    for rank in manifest.ranks_without_own_file():
        return (
            f"has no file of rank {rank} on {ranks.hosts[rank]}. To resume exactly, list the hosts in their "
            "earlier order, or copy the file there. Otherwise"
        )
    return ""


def find(folder: Path, disks: Disks, say: Say, may_average: bool = False) -> Manifest | None:
    """Return the checkpoint to resume from, or None if no disk has any. Collective. Raises DataError.

    Args:
        folder: The run's `checkpoints`.
        say: On rank 0 it gets a line for each checkpoint that is skipped or incomplete.
        may_average: Whether the job may do without the files of some ranks.
    """
    say = say if disks.learners.rank == 0 else lambda _line: None
    held = disks.by_keepers(partial(_steps, folder))
    steps = sorted(set(chain.from_iterable(held.values())), reverse=True)
    if not steps:
        return None
    _check_same_run(folder, disks)

    usable = filter(None, (_examine(folder, step, held, disks, say) for step in steps))
    newest = next(usable, None)
    if not newest:
        raise DataError(f"none of the {len(steps)} checkpoints in {folder} is intact")
    if newest.is_complete:
        return newest

    missing = f"no host of this job has the files of {newest.hosts_beside(newest.ranks_in_job())}"
    rest = f"the mean of the other {len(newest.ranks_in_job())} of its {newest.learners} ranks"
    if may_average:
        say(f"warning: {newest.folder} is incomplete: {missing}. The run resumes from {rest}")
        return newest
    # Saves that have failed on a disk may have gone on for days
    before = None if newest.unsaved else next(usable, None)
    if before and before.is_complete and (before.lineage.branch, before.disks) == (newest.lineage.branch, newest.disks):
        say(f"checkpoint {newest.folder} is skipped: {missing}")
        return before
    advice = "" if newest.unsaved else "To resume exactly, copy the run folder of each host to its replacement. "
    raise DataError(
        f"{_who_has_what(folder, disks)}{newest.folder} is incomplete: {missing}. {advice}"
        f"--resume-average resumes after step {newest.step} from {rest}"
    )


def _who_has_what(folder: Path, disks: Disks) -> str:
    """Return a sentence with the newest step of each disk, to begin a message. It is empty for one disk. Collective."""
    if disks.is_shared:
        return ""
    hosts = disks.learners.hosts
    held = disks.by_keepers(partial(_steps, folder))
    newest = {keeper: f"step {steps[0]}" if steps else "no checkpoint" for keeper, steps in held.items()}
    return ", ".join(f"{hosts[keeper]} has {what}" for keeper, what in newest.items()) + ". "


def _steps(folder: Path) -> list[int]:
    return list(map(step_of, folders(folder)))


def _check_same_run(folder: Path, disks: Disks) -> None:
    """Raise DataError if two disks have the checkpoints of different runs, of which the job would replace one."""
    if disks.is_shared:
        return
    known = {keeper: runs for keeper, runs in disks.by_keepers(partial(_runs, folder)).items() if runs}
    hosts = disks.learners.hosts
    first = min(known, default=0)
    for keeper, runs in known.items():
        if runs.isdisjoint(known[first]):
            raise DataError(
                f"{_who_has_what(folder, disks)}The checkpoints of {hosts[first]} and {hosts[keeper]} are of different "
                f"runs. Move {folder.parent} away on the host whose run you do not want, and add --resume-average"
            )


def _runs(folder: Path) -> set[str]:
    """Return the runs that have saved this disk's checkpoints. Damaged ones are reported later."""
    manifests = map(_read, folders(folder))
    return {manifest.lineage.run for manifest in manifests if isinstance(manifest, Manifest)}


def _read(folder: Path) -> Manifest | str:
    """Return a checkpoint's manifest, or what is wrong with it."""
    try:
        return Manifest.read(folder)
    except ValueError as error:
        return str(error)


def _examine(folder: Path, step: int, held: dict[int, list[int]], disks: Disks, say: Say) -> Manifest | None:
    """Return the manifest of a step, with the files that each rank can read. None if no rank can read any."""
    candidate = folder_of(folder, step)
    parts = _parts(candidate, disks, is_here=step in held[disks.own_ranks[0]])
    for keeper, part in parts.items():
        if part.problem:
            place = "" if disks.is_shared else f" on {disks.learners.hosts[keeper]}"
            say(f"checkpoint {candidate} is damaged{place} and skipped: {part.problem}")
    # Hosts that have trained without each other may have different checkpoints of this step
    versions = [_as_found(part.manifest, parts, disks) for part in parts.values() if part.manifest and part.ranks]
    best = max(versions, key=lambda version: (version.is_complete, len(version.ranks_in_job())), default=None)
    return best and replace(best, folder=candidate)


def _as_found(manifest: Manifest, parts: dict[int, _Part], disks: Disks) -> Manifest:
    same = {keeper: part.ranks for keeper, part in parts.items() if part.manifest == manifest}
    readable = [same.get(keeper, []) for keeper in disks.keeper_of]
    if all(len(ranks) == manifest.learners for ranks in readable):
        return manifest
    return replace(manifest, readable=readable)


def _parts(candidate: Path, disks: Disks, is_here: bool) -> dict[int, _Part]:
    """Return what each disk has of a checkpoint, by its keeper. A disk's ranks divide the checking among them."""
    learners = disks.learners
    own_ranks = disks.own_ranks

    def check() -> _Part:
        if not is_here:
            return _Part(None, [], None)
        manifest = _read(candidate)
        if isinstance(manifest, str):
            return _Part(None, [], manifest)
        problem = manifest.damage(own_ranks.index(learners.rank), len(own_ranks))
        return _Part(manifest, manifest.ranks_here(), problem) if disks.is_keeper else _Part(None, [], problem)

    of_ranks: list[_Part] = learners.gather(learners.all_or_none(check, "checking a checkpoint"))
    parts = {}
    for keeper in disks.keepers:
        problem = next(filter(None, (of_ranks[rank].problem for rank in disks.ranks_of(keeper))), None)
        parts[keeper] = of_ranks[keeper]._replace(ranks=[], problem=problem) if problem else of_ranks[keeper]
    return parts
