"""Read what `checkpointing()` or a framework has saved: in a user's script, or in an elastic run of a recipe."""

import re
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from torch import Tensor

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.script.checkpoints import local_files
from horovod_dpsgd.script.state.state_sync import LearnerName
from horovod_dpsgd.system.checkpoint_choice import Held, choose
from horovod_dpsgd.system.checkpoint_files import damage, peek
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.storage import frozen_base

PATTERNS = ("checkpoint-*.pt", "learner[-_]*.pt", "checkpoint-*/learner[-_]*.pt")
OF_RANK = "learner_*.pt"  # of a framework in a fixed group
OF_FIRST_RANK = ("optimizer.pt", "optimizer.bin")  # the framework's own file stands in for learner_0.pt
BATCHES = re.compile(r"(?:checkpoint|learner-\d+)-(\d+)\.pt")


@dataclass(frozen=True)
class ScriptCheckpoint:
    """A checkpoint that a script or an elastic run has saved.

    Attributes:
        files: One with the mean weights, or one for each learner.
        run: The folder of an elastic run, if it is one.
        lacking: Whose files were not found, as in "1 of its 2 learners". Empty if the checkpoint is complete.
    """

    files: tuple[Path, ...]
    step: int
    run: Path | None
    lacking: str = ""

    def mean_model(self) -> tuple[dict[str, Tensor], dict[str, int]]:
        """Return the mean model as a state dict, and the fingerprints of the weights that the files leave out."""
        state = local_files.decentralized_part(local_files.load_mean(self.files))
        return (frozen_base.saved(self.run) if self.run else {}) | state["model"], state["left_out"]


def find(places: list[Path], step: int | None, run: Path | None) -> ScriptCheckpoint | None:
    """Return the newest checkpoint in these folders or files, or that of a step. None if they have none at all.

    Raises UserError if they are of different runs.
    """
    missing = [place for place in places if not place.exists()]
    if missing:
        raise UserError(f"{missing[0]} holds no checkpoint: it is not a folder")
    held = [_held(path, disk) for path, disk in _files_in(places).items()]
    while held:
        chosen = choose(held, list(map(str, places)), step)
        assert chosen
        files, lacking = _files_of(chosen.parts, held)
        damaged = [path for path in files if _is_damaged(path, with_tensors=True)]
        if not damaged:
            return ScriptCheckpoint(tuple(files), chosen.first.step, run, lacking)
        held = [replace(each, is_intact=False) if each.path in damaged else each for each in held]
    return None


def run_of(path: Path) -> str:
    """Return the name of the run that has saved a file, or "" if it has none."""
    return local_files.run_of(peek(path))


def _files_in(places: list[Path]) -> dict[Path, int]:
    """Return the files of all checkpoints, each with the number of its place."""
    files: dict[Path, int] = {}
    for disk, place in enumerate(places):
        paths = [path for pattern in PATTERNS for path in sorted(place.glob(pattern))]
        files |= dict.fromkeys([place] if place.is_file() else paths, disk)
    names = {path.parent.name for path in files if path.match(OF_RANK)}
    for disk, place in enumerate(places if names else ()):
        folders = [place, *(place / name for name in sorted(names))]
        files |= {path: disk for folder in folders for name in OF_FIRST_RANK for path in folder.glob(name)}
    return files


def _held(path: Path, disk: int) -> Held:
    if _is_damaged(path, with_tensors=False):
        return Held(disk, path, 0, is_intact=False)
    state = _state_in(path)
    step = int(state["step"])
    counted = BATCHES.fullmatch(path.name)
    age = int(counted[1]) if counted else step, path.name.startswith("checkpoint")
    held = Held(disk, path, step, run_of(path), age=age)
    saver = LearnerName.parse(state.get("saved_by"))
    if saver and _is_of_one_rank(path):
        return replace(held, ranks=frozenset({saver.rank}), size=saver.size, save=(saver.size, saver.topology))
    return held


def _files_of(parts: tuple[Held, ...], held: list[Held]) -> tuple[list[Path], str]:
    """Return the files to average, and whose are lacking."""
    first = parts[0]
    ranks, learners = _ranks_and_learners(first.path)
    if _is_of_one_rank(first.path):
        # Without a shared folder, the framework's file repeats that of the disk's first rank
        files = list({part.ranks: part.path for part in parts}.values())
        is_complete = len(files) >= ranks or learners == 1
        return files, "" if is_complete else f"{ranks - len(files)} of its {ranks} ranks"
    if not local_files.NAME.fullmatch(first.path.name):
        return [first.path], ""
    earlier = [each.path for each in held if each.is_intact and each.step <= first.step and each.run == first.run]
    by_learner = local_files.newest_by_learner(earlier) | local_files.newest_by_learner([first.path])
    files = local_files.saved_with(first.path, by_learner.values())
    return files, "" if len(files) >= learners else f"{learners - len(files)} of its {learners} learners"


def _ranks_and_learners(path: Path) -> tuple[int, int]:
    """Return how many the job had that saved a file. Under SSGD all ranks have the same weights, like one learner."""
    saver = LearnerName.parse(_state_in(path).get("saved_by"))
    if saver is None:
        return 1, 1
    if saver.topology.startswith("none (ssgd)"):
        return saver.size, 1
    each = re.search(r" of (\d+) ranks each", saver.topology)
    return saver.size, saver.size // (int(each[1]) if each else 1)


def _is_of_one_rank(path: Path) -> bool:
    return path.match(OF_RANK) or path.name in OF_FIRST_RANK


def _is_damaged(path: Path, with_tensors: bool) -> bool:
    problem = damage(path, with_tensors)
    if problem:
        say(f"{path} is skipped, because it is damaged ({problem})")
    return bool(problem)


def _state_in(path: Path) -> dict[str, Any]:
    try:
        return local_files.decentralized_part(peek(path), str(path))
    except (KeyError, AttributeError, TypeError) as error:
        raise UserError(f"{path} is no checkpoint of a DecentralizedOptimizer: give the folder of a run") from error
