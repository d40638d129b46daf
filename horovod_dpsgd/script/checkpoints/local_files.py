"""Local checkpoints: one file for each learner, with its own weights, which it writes without the network.

A file holds a checkpoint of `checkpointing()`, or under a framework only the optimizer's state dict.

Each learner resumes from its own file. If that is missing, or the folder has files from more learners than
`--min-learners`, it takes the mean of the folder's files. If there are none, it gets another learner's state.
"""

import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from horovod_dpsgd import upgrade
from horovod_dpsgd.script.state.state_sync import DECENTRALIZED
from horovod_dpsgd.system.checkpoint_files import peek

NAME = re.compile(r"learner-(?P<learner>\d+)-(?P<count>\d+)\.pt")
TOGETHER = 20  # steps. Learners do not wait for each other, so the files of one checkpoint may be this far apart


def file_name(learner: int | str, count: int) -> str:
    """Return the name of a local checkpoint.

    Args:
        count: A number that grows with the training.
    """
    return f"learner-{learner}-{count:012d}.pt"


def newest_by_learner(paths: Iterable[Path]) -> dict[int, Path]:
    """Return the newest file of each learner. Other files are ignored."""
    matches = {path: NAME.fullmatch(path.name) for path in paths}
    found = [(int(match["count"]), int(match["learner"]), path) for path, match in matches.items() if match]
    return {learner: path for _, learner, path in sorted(found)}


def of_framework(folder: Path) -> dict[int, Path]:
    """Return each learner's file for a framework's checkpoint. After a signal Trainer has some in other folders."""
    return newest_by_learner(folder.absolute().parent.glob("checkpoint-*/*")) | newest_by_learner(folder.glob("*"))


def saved_with(newest: Path, paths: Iterable[Path]) -> list[Path]:
    """Return `newest`, and those of the files that belong to the same checkpoint."""
    last = decentralized_part(peek(newest), str(newest))

    def belongs(path: Path) -> bool:
        other = decentralized_part(peek(path), str(path))
        is_same_run = other["progress"].get("run") == last["progress"].get("run")
        return bool(is_same_run and abs(other["step"] - last["step"]) <= TOGETHER)

    return [newest, *(path for path in paths if path != newest and belongs(path))]


def to_resume_from(files: list[Path], own: Path | None, min_learners: int) -> list[Path]:
    """Return the files whose mean a learner resumes from.

    That is its own file, unless the others' might stay unused: a job must not take over the noise of a few learners.

    Args:
        min_learners: How many are sure to resume together.
    """
    return [own] if own and own in files and len(files) <= min_learners else files


def load_mean(paths: Sequence[Path]) -> Any:
    """Return the contents of the first file, with the mean of all files' weights and BatchNorm statistics."""
    state = torch.load(paths[0], map_location="cpu", weights_only=True)
    weights = _weights(state)
    others = [_weights(peek(path)) for path in paths[1:]]
    for name in {t.data_ptr(): name for name, t in weights.items()}.values() if others else ():  # tied ones once
        total = weights[name].to(torch.float64, copy=True)
        for other in others:
            total += other[name]
        weights[name].copy_(total.div_(len(paths)))
    return state


def decentralized_part(state: Any, origin: str = "the checkpoint") -> dict[str, Any]:
    """Return the step, the progress and the weights in a file. Fixed groups under a framework save a list."""
    optimizer = state[0] if isinstance(state, list) else state.get("optimizer", state)
    return upgrade.algorithm_state(optimizer[DECENTRALIZED], origin)


def run_of(state: Any) -> str:
    """Return the name of the run that has saved a file's contents, or "" if they have none."""
    return str(decentralized_part(state)["progress"].get("run", ""))


def _weights(state: Any) -> dict[str | int, Tensor]:
    part = decentralized_part(state)
    named = part["model"] | dict(enumerate(part["beside"]))
    names = named.keys() - set(part["unaveraged"])
    return {name: t for name in names if type(t := named[name]) is Tensor and t.is_floating_point() and t.itemsize > 1}
