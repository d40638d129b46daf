"""Tell what a checkpoint's folder of Trainer or accelerate holds on this rank's disk."""

import json
import logging
import pickle
import re
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from accelerate.utils import load

from horovod_dpsgd.integrations.disks import OF_ONE_RANK
from horovod_dpsgd.integrations.resuming import run_of
from horovod_dpsgd.script.state.state_sync import DECENTRALIZED
from horovod_dpsgd.system.checkpoint_choice import Held
from horovod_dpsgd.system.checkpoint_files import damage

log = logging.getLogger(__name__)

STATES = ("optimizer.pt", "optimizer*.bin", "learner_*.pt")  # each says which step and run the checkpoint is of
RUN_FILE = "dpsgd_run.txt"  # names the run in a checkpoint that has none of these
TRAINER_NAME = re.compile(r"checkpoint-(\d+)")
TRAINER_STATE = "trainer_state.json"


def held_in(folder: Path) -> Held:
    """Return the checkpoint in a folder. It is not intact if it has only the files of single ranks.

    Its disk is 0, since this rank does not know which others see it.
    """
    names = [path.name for path in folder.glob("*")]
    has_model = not all(OF_ONE_RANK.fullmatch(name) for name in names)
    states = [path for pattern in STATES for path in sorted(folder.glob(pattern))]
    try:
        if not states:
            run = (folder / RUN_FILE).read_text() if RUN_FILE in names else ""
            return Held(0, folder, 0, run, has_model)
        if damage(states[0], with_tensors=False):
            return Held(0, folder, 0, is_intact=False)
        state = _state_in(states[0])
    except FileNotFoundError:  # another process is deleting it
        return Held(0, folder, 0, is_intact=False)
    return Held(0, folder, int(state.get(DECENTRALIZED, {}).get("step", 0)), run_of(state), has_model)


def held_by_trainer(folder: Path) -> Held:
    """Like `held_in`. Trainer counts its own steps, and may save no optimizer."""
    held = held_in(folder)
    state = trainer_state(folder)
    named = TRAINER_NAME.fullmatch(folder.name)
    step = named[1] if named else (state or {}).get("global_step", 0)
    return replace(held, step=int(step), is_intact=held.is_intact and state is not None)


def trainer_state(folder: Path) -> dict[str, Any] | None:
    """Return the state in a checkpoint of Trainer, or None if it is incomplete: Trainer writes that file last."""
    with suppress(FileNotFoundError, json.JSONDecodeError):
        return dict(json.loads((folder / TRAINER_STATE).read_text()))
    return None


def _state_in(path: Path) -> dict[str, Any]:
    """Return the first optimizer's state in a file, without reading its tensors. It is empty if that fails."""
    try:
        state = load(path, map_location="cpu", mmap=True)
    except (pickle.UnpicklingError, RuntimeError) as error:  # the framework needs no mmap, and may be allowed more
        log.debug("the step and the run of %s are not known: %s", path, error)
        return {}
    if isinstance(state, list):
        return dict(state[0]) if state else {}
    return dict(state)
