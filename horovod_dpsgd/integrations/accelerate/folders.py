"""Choose the folder of accelerate's `save_state` to load, and apply its `total_limit` to every disk."""

import shutil
import socket
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

from horovod_dpsgd.integrations.disks import WHAT, newest_folder
from horovod_dpsgd.integrations.elastic.saving import numbered_folders
from horovod_dpsgd.integrations.listing import held_in
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.system import retention
from horovod_dpsgd.system.checkpoint_choice import Held, choose

PREFIX = "checkpoint_"  # of `automatic_checkpoint_naming`


def newest_of(folder: str | Path | None, ranks: Learners | None) -> AbstractContextManager[str | None]:
    """Return a context with the folder to load in place of `folder`, or with None.

    Args:
        ranks: All ranks of a fixed group, if all make this call.
    """
    if ranks is None:
        return nullcontext()
    held = {name: _named(name) for name in ranks.gather(folder, WHAT)}
    # Ranks that see the same and name different folders mean it, as when each evaluates another checkpoint
    if all(its == held for its in ranks.gather(held, WHAT)):
        return nullcontext()
    return newest_folder(held[folder], ranks)


def _named(folder: str | Path | None) -> list[Held]:
    """Return the checkpoint in `folder`, unless it is missing or empty."""
    path = Path(folder or "").expanduser()
    return [held_in(path)] if folder and any(path.glob("*")) else []


def newest_numbered(parent: Path, ranks: Learners | None) -> AbstractContextManager[str | None]:
    """Like `newest_of`, among the folders that accelerate has named. It would itself take an unfinished one too."""
    held = []
    for folder in reversed(numbered_folders(parent, PREFIX).values()):
        held += _named(folder)
        if held and held[-1].is_intact:  # those before it may have later steps, from which the user has gone back
            break
    if ranks:
        return newest_folder(held, ranks)
    chosen = choose(held, [socket.gethostname()])
    return nullcontext(str(chosen.first.path) if chosen else None)


def delete_surplus(saved: Path, total_limit: int, run: str) -> None:
    """Delete the numbered checkpoints that the one just `saved` replaces, except those of another `run`.

    accelerate does that only on the disk of the main process. Several ranks of one disk may call this at once.
    """
    folders = numbered_folders(saved.parent, PREFIX)
    earlier = [folder for number, folder in folders.items() if number < int(saved.name.removeprefix(PREFIX))]
    for folder in earlier[::-1][max(0, total_limit - 1) :]:
        if held_in(folder).run in ("", run):
            retention.delete(folder, shutil.rmtree)
