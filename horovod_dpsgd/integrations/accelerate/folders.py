"""Tell what a folder of accelerate's `save_state` holds on this rank's disk, and which one to load."""

import logging
import pickle
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

from accelerate.utils import load

from horovod_dpsgd.integrations.disks import OF_ONE_RANK, WHAT, Held, newest_folder
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.script.state.state_sync import DECENTRALIZED

log = logging.getLogger(__name__)


def newest_of(folder: str | Path | None, ranks: Learners | None) -> AbstractContextManager[str | None]:
    """Return a context with the folder to load in place of `folder`, or with None.

    Args:
        ranks: All ranks of a fixed group, if all make this call.
    """
    if ranks is None:
        return nullcontext()
    held = {name: held_in(name) for name in ranks.gather(folder, WHAT)}
    # Ranks that see the same and name different folders mean it, as when each evaluates another checkpoint
    if all(its == held for its in ranks.gather(held, WHAT)):
        return nullcontext()
    return newest_folder(held[folder], ranks)


def held_in(folder: str | Path | None) -> list[Held]:
    """Return the checkpoint in `folder`, unless it is missing or empty."""
    paths = sorted(Path(folder).expanduser().glob("*")) if folder else []
    if not paths:
        return []
    is_whole = not all(OF_ONE_RANK.fullmatch(path.name) for path in paths)
    pattern = "optimizer*.bin" if is_whole else "learner_*.pt"
    step = next((_step_in(path) for path in paths if path.match(pattern)), 0)
    return [Held(str(paths[0].parent), step, is_whole)]


def _step_in(path: Path) -> int:
    """Return the step of the optimizer's state in a file, since a folder such as "latest" does not name it."""
    try:
        state = load(path, map_location="cpu", mmap=True)
    except (pickle.UnpicklingError, RuntimeError) as error:  # accelerate needs no mmap, and may be allowed more
        log.debug("the step of %s is not known: %s", path, error)
        return 0
    if isinstance(state, list):
        state = state[0] if state else {}
    return int(state.get(DECENTRALIZED, {}).get("step", 0))
