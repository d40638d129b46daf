"""Find the checkpoint from which a fixed group resumes, whether or not its hosts share a folder.

That is the newest step of which the job's disks together have all files. The first disk with any checkpoint decides
which run is meant.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.job.disks import Disks, source_among
from horovod_dpsgd.training.storage.checkpoints.manifest import Manifest, file_name, folders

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


def find(folder: Path, disks: Disks, say: Say, may_average: bool = False) -> Manifest | None:
    """Return the checkpoint to resume from, or None if no disk has any. Collective. Raises DataError.

    Args:
        folder: The run's `checkpoints`.
        say: On rank 0 it gets a line for each checkpoint that is skipped or incomplete.
        may_average: Whether the job may do without the files of a host, if no step is complete.
    """
    held = disks.by_keepers(partial(folders, folder))
    source = source_among(held)
    if source is None:
        return None
    _check_same_run(folder, disks, source)

    incomplete: Manifest | None = None
    for candidate in held[source]:
        manifest = _examine(candidate, disks, source, say)
        if not manifest:
            continue
        if incomplete and manifest.disks != incomplete.disks:  # from before these hosts have joined the run
            break
        if len(manifest.ranks_in_job()) == manifest.learners:
            if incomplete and disks.learners.rank == 0:
                say(f"checkpoint {incomplete.folder} is skipped: {_what_is_missing(incomplete)}")
            return manifest
        incomplete = incomplete or manifest
    if not incomplete:
        raise DataError(f"none of the {len(held[source])} checkpoints in {folder} is intact")
    return _despite_missing_files(incomplete, disks, say, may_average)


def _check_same_run(folder: Path, disks: Disks, source: int) -> None:
    """Raise DataError if a disk has only other checkpoints than the source, which the job would replace."""
    if disks.is_shared:
        return
    known = disks.by_keepers(partial(_identities, folder))
    hosts = disks.learners.hosts
    for keeper, identities in known.items():
        if identities and known[source] and identities.isdisjoint(known[source]):
            raise DataError(
                f"{hosts[source]} and {hosts[keeper]} have no checkpoint in common in {folder}, so one of them is out "
                f"of date or has another run. Move {folder.parent} away on that host, and add --resume-average"
            )


def _identities(folder: Path) -> set[str]:
    """Return for each checkpoint a checksum that all of its parts have. Damaged ones are reported later."""
    manifests = (_read(path) for path in folders(folder))
    return {manifest.files[file_name(0)][1] for manifest in manifests if isinstance(manifest, Manifest)}


def _read(folder: Path) -> Manifest | str:
    """Return a checkpoint's manifest, or what is wrong with it."""
    try:
        return Manifest.read(folder)
    except ValueError as error:
        return str(error)


def _examine(candidate: Path, disks: Disks, source: int, say: Say) -> Manifest | None:
    """Return the source's manifest, with the files that each rank can read. None if no rank can read any."""
    learners = disks.learners
    parts = _parts(candidate, disks)
    for keeper, part in parts.items():
        if part.problem and learners.rank == 0:
            place = "" if disks.is_shared else f" on {learners.hosts[keeper]}"
            say(f"checkpoint {candidate} is damaged{place} and skipped: {part.problem}")
    manifest = parts[source].manifest
    if not manifest:
        return None
    # A job that was killed while it saved may have left another checkpoint of this step on some disks
    same = {keeper: part.ranks for keeper, part in parts.items() if part.manifest == manifest}
    readable = [same.get(keeper, []) for keeper in disks.keeper_of]
    if not any(readable):
        return None
    if all(len(ranks) == manifest.learners for ranks in readable):
        return manifest
    return replace(manifest, readable=readable)


def _parts(candidate: Path, disks: Disks) -> dict[int, _Part]:
    """Return what each disk has of a checkpoint, by its keeper. A disk's ranks divide the checking among them."""
    learners = disks.learners
    own_ranks = disks.own_ranks
    is_on_disk = disks.by_keepers(lambda: candidate in folders(candidate.parent))

    def check() -> _Part:
        if not is_on_disk[own_ranks[0]]:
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


def _despite_missing_files(manifest: Manifest, disks: Disks, say: Say, may_average: bool) -> Manifest:
    problem = f"{manifest.folder} is incomplete: {_what_is_missing(manifest)}"
    rest = f"the mean of the other {len(manifest.ranks_in_job())} of its {manifest.learners} ranks"
    if not may_average:
        raise DataError(
            f"{problem}. To resume exactly, use the same hosts, or copy the run folder of each to its replacement. "
            f"--resume-average resumes after step {manifest.step} from {rest}"
        )
    if disks.learners.rank == 0:
        say(f"warning: {problem}. The run resumes from {rest}")
    return manifest


def _what_is_missing(manifest: Manifest) -> str:
    return f"no host of this job has the files that {manifest.hosts_beside(manifest.ranks_in_job())} saved"
