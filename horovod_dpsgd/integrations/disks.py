"""Let a fixed group load a framework's checkpoint from whichever disk holds the newest.

The frameworks read it on every rank. But a disk may have none, an older one, or only a part: the files of its own
ranks. A rank that lacks the checkpoint gets a temporary copy, so loading changes no run folder.
"""

import re
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job.disks import broadcast_file
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.script.warnings import log
from horovod_dpsgd.system.checkpoint_choice import Held, NoneIntact, choose, describe

OF_ONE_RANK = re.compile(r"(learner|rng_state|random_states|token_count)_\d+\.\w+")
TEMPORARY = "horovod_dpsgd-"  # begins the names of the copies
WHAT = "finding the newest checkpoint"


def newest(own: Sequence[Held], ranks: Learners, is_evaluated: bool = False) -> Held | None:
    """Return the checkpoint to load, whose `disk` is a rank that has it, or None if no disk has any. Collective.

    It warns if some disk has another step. Raises DataError if they are of different runs, or if none is intact.

    Args:
        own: The checkpoints on this rank's disk that come into question.
        is_evaluated: Whether to take that of the first rank that has one, since the best model is not the newest.
    """
    listings = list(zip(ranks.hosts, ranks.gather(list(own), WHAT), strict=True))
    disks = [rank for rank, listing in enumerate(listings) if listings.index(listing) == rank]
    held = [replace(each, disk=rank) for rank in disks for each in listings[rank][1]]
    try:
        chosen = choose(held, ranks.hosts, held[0].step if is_evaluated and held else None)
    except NoneIntact as error:
        raise NoneIntact(
            f"{error}. A disk may have only the files of single ranks. The rest is then on the host that had rank 0: "
            "bring that host back, or copy its folder. To start over, name another folder"
        ) from None
    if chosen is None:
        return None
    first = chosen.first
    last_steps = {max((each.step for each in listing), default=None) for _, listing in listings}
    if last_steps != {first.step} and ranks.rank == 0:
        line = "loading %s, of step %d, from the disk of %s (rank %d): %s"
        steps = describe(held, ranks.hosts, disks)
        log.warning(line, first.path, first.step, ranks.hosts[first.disk], first.disk, steps)
    return first


@contextmanager
def newest_folder(own: Sequence[Held], ranks: Learners) -> Iterator[str | None]:
    """Yield a folder that has the newest checkpoint of all disks, or None if they have nothing. Collective.

    Args:
        own: The folders on this rank's disk that come into question.
    """
    ranks = ranks.without_timeout()
    chosen = newest(own, ranks)
    if chosen is None:
        yield None
        return
    same = max((each for each in own if each.step == chosen.step), key=lambda each: each.is_intact, default=None)
    with ExitStack() as stack:
        copy = stack.enter_context(copied(chosen.path, chosen.disk, same is not None and same.is_intact, ranks))
        if copy:
            yield str(stack.enter_context(_view(copy, same)))
        else:
            yield str(same.path) if same else None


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
        targets |= {path.name: path for path in part.path.iterdir() if OF_ONE_RANK.fullmatch(path.name)}
    with tempfile.TemporaryDirectory(prefix=TEMPORARY) as temporary:
        view = Path(temporary, copy.name)
        view.mkdir()
        for name, target in targets.items():
            (view / name).symlink_to(target.absolute())
        yield view
