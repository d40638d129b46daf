"""Let a fixed group load a framework's checkpoint from whichever disk holds the newest.

The frameworks read it on every rank. But a disk may have none, an older one, or only a part: the files of its own
ranks. A rank that lacks the checkpoint gets a temporary copy, so loading changes no run folder.
"""

import re
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from horovod_dpsgd.errors import DataError, MachineError
from horovod_dpsgd.job.disks import broadcast_file
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.script.warnings import log

OF_ONE_RANK = re.compile(r"(learner|rng_state|random_states|token_count)_\d+\.\w+")
TEMPORARY = "horovod_dpsgd-"  # begins the names of the copies
WHAT = "finding the newest checkpoint"


class Held(NamedTuple):
    """A checkpoint on a rank's disk.

    Attributes:
        is_whole: Whether it has the model, and not only the files of single ranks.
    """

    path: str
    step: int
    is_whole: bool


def newest(held: Sequence[Sequence[Held]], ranks: Learners) -> tuple[int, Held] | None:
    """Return the newest whole checkpoint with the first rank that has it, or None if the disks have nothing.

    It warns if some disk has another step, and raises DataError if there are only parts.

    Args:
        held: What each rank has.
    """
    listed = [(rank, each) for rank, of_rank in enumerate(held) for each in of_rank]
    if not listed:
        return None
    whole = [(rank, each) for rank, each in listed if each.is_whole]
    if not whole:
        raise DataError(
            f"no disk has a whole checkpoint: {_describe(held, ranks)}. The rest is on the host that had rank 0: bring "
            "that host back, or copy its folder. To start over, delete the folder on every host"
        )
    source, chosen = max(whole, key=lambda pair: pair[1].step)
    last_steps = {max((each.step for each in of_rank), default=None) for of_rank in held}
    if last_steps != {chosen.step} and ranks.rank == 0:
        line = "loading %s, of step %d, from the disk of %s (rank %d): %s"
        log.warning(line, chosen.path, chosen.step, ranks.hosts[source], source, _describe(held, ranks))
    return source, chosen


def _describe(held: Sequence[Sequence[Held]], ranks: Learners) -> str:
    first_rank_with: dict[tuple[str, str], int] = {}
    for rank, of_rank in enumerate(held):
        what = "none"
        if of_rank:
            last = max(of_rank, key=lambda each: each.step)
            what = f"step {last.step}" if last.is_whole else f"only a part of step {last.step}"
        first_rank_with.setdefault((ranks.hosts[rank], what), rank)
    return "; ".join(f"{host} (rank {rank}) has {what}" for (host, what), rank in first_rank_with.items())


@contextmanager
def newest_folder(own: Sequence[Held], ranks: Learners) -> Iterator[str | None]:
    """Yield a folder that has the newest checkpoint of all disks, or None if they have nothing. Collective.

    Args:
        own: The folders on this rank's disk that come into question.
    """
    ranks = ranks.without_timeout()
    found = newest(ranks.gather(list(own), WHAT), ranks)
    if found is None:
        yield None
        return
    source, chosen = found
    same = next((each for each in own if each.step == chosen.step), None)
    with ExitStack() as stack:
        copy = stack.enter_context(copied(Path(chosen.path), source, same is not None and same.is_whole, ranks))
        if copy:
            yield str(stack.enter_context(_view(copy, same)))
        else:
            yield same and same.path


@contextmanager
def copied(path: Path, source: int, has_it: bool, ranks: Learners) -> Iterator[Path | None]:
    """Yield a temporary copy of a file or folder of rank `source`, or None on a rank that `has_it`. Collective."""
    have_it = ranks.gather(has_it, WHAT)
    if all(have_it):
        yield None
        return
    lacking = [rank for rank in ranks.local_ranks if not have_it[rank]]
    with ExitStack() as stack:
        folder = None
        if lacking[:1] == [ranks.rank]:  # one copy serves a host
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=TEMPORARY)))
        _send(path, source, folder, ranks)
        folders = ranks.gather(folder, WHAT)
        yield None if has_it else folders[lacking[0]] / path.name
        ranks.barrier(WHAT)  # others may still read this rank's copy


def _send(path: Path, source: int, folder: Path | None, ranks: Learners) -> None:
    """Copy the file or folder `path` of rank `source` into `folder`, on the ranks that name one. Collective."""
    is_source = ranks.rank == source
    files = filter(Path.is_file, [path, *path.rglob("*")] if is_source else [])
    for name in ranks.broadcast([file.relative_to(path.parent) for file in files], source):
        for piece in broadcast_file(path.parent / name, source, ranks):
            ranks.all_or_none(partial(_append, piece, folder and folder / name), WHAT)


def _append(piece: bytearray, path: Path | None) -> None:
    if path is None:
        return
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("ab") as file:
            file.write(piece)
    except OSError as error:
        raise MachineError(f"cannot copy the checkpoint to {path.parent}: {error.strerror}. Set TMPDIR") from error


@contextmanager
def _view(copy: Path, part: Held | None) -> Iterator[Path]:
    """Yield a folder of links to a copy's files, and to those of single ranks on this disk, which resume exactly."""
    targets = {path.name: path for path in copy.iterdir()}
    if part:
        targets |= {path.name: path for path in Path(part.path).iterdir() if OF_ONE_RANK.fullmatch(path.name)}
    with tempfile.TemporaryDirectory(prefix=TEMPORARY) as temporary:
        view = Path(temporary, copy.name)
        view.mkdir()
        for name, target in targets.items():
            (view / name).symlink_to(target.absolute())
        yield view
