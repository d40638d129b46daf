"""Read what `checkpointing()` or a framework has saved: in a user's script, or in an elastic run of a recipe."""

import sys
from dataclasses import dataclass
from pathlib import Path

from torch import Tensor

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.script.checkpoints import local_files
from horovod_dpsgd.script.state.state_sync import LearnerName
from horovod_dpsgd.system.checkpoint_files import damage, peek
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.storage import frozen_base

PATTERNS = ("checkpoint-*.pt", "learner[-_]*.pt", "checkpoint-*/learner[-_]*.pt")
OF_FRAMEWORK = ("optimizer.pt", "optimizer.bin", "learner_*.pt")


@dataclass(frozen=True)
class ScriptCheckpoint:
    """A checkpoint that a script or an elastic run has saved.

    Attributes:
        files: One with the mean weights, or one for each learner.
        run: The folder of an elastic run, if it is one.
    """

    files: tuple[Path, ...]
    step: int
    run: Path | None

    def mean_model(self) -> tuple[dict[str, Tensor], dict[str, int]]:
        """Return the mean model as a state dict, and the fingerprints of the weights that the files leave out."""
        state = local_files.decentralized_part(local_files.load_mean(self.files))
        return (frozen_base.saved(self.run) if self.run else {}) | state["model"], state["left_out"]


def find(places: list[Path], step: int | None, run: Path | None) -> ScriptCheckpoint | None:
    """Return the newest checkpoint in these folders or files, or that of a step. None if they have none at all."""
    missing = [place for place in places if not place.exists()]
    if missing:
        raise UserError(f"{missing[0]} holds no checkpoint: it is not a folder")
    paths = [path for place in places for pattern in PATTERNS for path in place.glob(pattern)]
    ages = {}
    for path in paths + [place for place in places if place.is_file()]:
        problem = damage(path)
        if problem:
            print(f"{path} is skipped, because it is damaged ({problem})", file=sys.stderr)
        else:
            ages[path] = _step(path), path.name.startswith("checkpoint")
    if not ages:
        return None
    ages = {path: age for path, age in ages.items() if step is None or age[0] <= step}
    newest = max(ages, key=ages.__getitem__, default=None)
    if newest is None or step not in (None, ages[newest][0]):
        raise UserError(f"there is no checkpoint of step {step}")
    files = [newest]
    if newest.name.startswith("learner_"):  # of a framework in a fixed group, where rank 0 writes the framework's file
        files = _files_of_framework(newest.parent, places, ages[newest][0])
    elif not ages[newest][1]:
        files = local_files.saved_with(newest, local_files.newest_by_learner(ages).values())
    return ScriptCheckpoint(tuple(files), ages[newest][0], run)


def _files_of_framework(folder: Path, places: list[Path], step: int) -> list[Path]:
    """Return one file of each learner, from a checkpoint's folder and from the same one in the other `places`."""
    others = [place / folder.name if (place / folder.name).is_dir() else place for place in places]
    paths = [path for pattern in OF_FRAMEWORK for each in (folder, *others) for path in sorted(each.glob(pattern))]
    names = {path: _saved_by(path) for path in dict.fromkeys(paths) if path.parent == folder or _step(path) == step}
    first = next(name for path, name in names.items() if path.parent == folder)
    by_learner: dict[LearnerName | Path, Path] = {}
    for path, name in names.items():
        if path.parent != folder and first and name and (name.size, name.topology) != (first.size, first.topology):
            say(f"warning: {path} is skipped, because it is of another run than {folder}")
        else:  # without a shared folder, the framework's file repeats that of the disk's first rank
            by_learner.setdefault(name or path, path)
    if first and len(by_learner) < first.size:
        say(
            f"warning: {folder} has the files of only {len(by_learner)} of {first.size} ranks, so this is "
            "their mean. For the mean of all, give the folder of each host"
        )
    return list(by_learner.values())


def _saved_by(path: Path) -> LearnerName | None:
    return LearnerName.parse(local_files.decentralized_part(peek(path), str(path)).get("saved_by"))


def _step(path: Path) -> int:
    try:
        return int(local_files.decentralized_part(peek(path), str(path))["step"])
    except (KeyError, AttributeError, TypeError) as error:
        raise UserError(f"{path} is no checkpoint of a DecentralizedOptimizer: give the folder of a run") from error
