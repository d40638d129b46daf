"""Find the mean model of a run, whichever kind of job or script has saved it."""

import hashlib
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from torch import Tensor

from horovod_dpsgd.errors import DataError, UserError
from horovod_dpsgd.system.checkpoint_choice import Held, choose
from horovod_dpsgd.system.checkpoint_files import damage, peek
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.config import recipe_file
from horovod_dpsgd.training.storage import best_model, earlier_code, frozen_base, run_folder
from horovod_dpsgd.training.storage.checkpoints import checkpoint, script_checkpoint
from horovod_dpsgd.training.storage.checkpoints.manifest import MANIFEST, MEAN, Manifest, folder_of, folders
from horovod_dpsgd.training.storage.run_log import CONFIG

PARTIAL = (
    "the checkpoint of step {} {}, so its mean would be a worse model. Give the folder of each host, or another "
    "--step. If those files are lost, --partial averages the rest"
)


@dataclass(frozen=True)
class SavedModel:
    """The mean of the learners' models after a step.

    Attributes:
        weights: A state dict. Tied tensors are stored under each of their names.
        left_out: The fingerprints of LoRA's base, which `weights` lacks if the run has no copy of it.
        run: The run's folder. None for the checkpoint of a script.
        origin: Where the weights are from, for the user.
        best: Their evaluation, if they are the run's best model.
        script_run: Takes the place of `run_name` for the checkpoint of a script.
    """

    weights: dict[str, Tensor]
    left_out: dict[str, int]
    step: int
    run: Path | None
    origin: str
    best: best_model.Record | None = None
    script_run: str = ""

    def run_name(self) -> str:
        """Return a name that no other run has, not even a later one in the same folder, if its checkpoints have one."""
        if self.run is None:
            return self.script_run
        for folder in folders(self.run / "checkpoints"):
            with suppress(ValueError):  # `load` reports a damaged checkpoint
                return Manifest.read(folder).lineage.name or _name_of_folder(self.run)
        for path in self.run.glob("checkpoints/*.pt"):
            if script_checkpoint.BATCHES.fullmatch(path.name) and not damage(path, with_tensors=False):
                return script_checkpoint.run_of(path) or _name_of_folder(self.run)
        return _name_of_folder(self.run)

    def folder_of_code(self) -> Path | None:
        """Return the folder whose `export` has the code of these weights: the run's, unless that code has changed."""
        return self.run and earlier_code.find(self.run, self.step, self.best)


def _name_of_folder(folder: Path) -> str:
    """Return a hash, since an export may be published."""
    return hashlib.sha256(bytes(folder.resolve())).hexdigest()


def load(places: list[Path], step: int | None = None, best: bool = False, may_be_partial: bool = True) -> SavedModel:
    """Return the model of the newest intact checkpoint, of a step, or of the best evaluation. Raises UserError.

    Args:
        places: A run, one of its checkpoints, its best.pt, or the folders of several disks.
        may_be_partial: Whether to average the learners that are there, with a warning, if the files of others are not.
    """
    first = places[0]
    run = run_around(first)
    if (run / CONFIG).is_file() and (run / run_folder.RECORDS).is_dir():
        recipe_file.read(run / CONFIG)  # which refuses a newer format
    if _is_best(first):
        _check_intact(first, with_tensors=True)
        return _best(first)
    if best:
        return _best(best_model.find([run_around(place) for place in places]))
    if not folders(run / "checkpoints") and not _has_manifest(first):
        searched = [path / "checkpoints" if _is_elastic(path) else path for path in places]
        saved = script_checkpoint.find(searched, step, run if _is_elastic(run) else None)
        if saved:
            if saved.lacking:
                lack = f"lacks the files of {saved.lacking}"
                if not may_be_partial:
                    raise UserError(PARTIAL.format(saved.step, lack))
                say(f"warning: the checkpoint of step {saved.step} {lack}, so this is the mean of the others")
            origin = f"the model after step {saved.step}, from {', '.join(map(str, saved.files))}"
            name = script_checkpoint.run_of(saved.files[0]) or _name_of_folder(first)
            return SavedModel(*saved.mean_model(), saved.step, saved.run, origin, script_run=name)
    parts = _parts(places, step)
    manifest = parts[0]
    ranks = checkpoint.ranks_in_mean(*parts)
    whose = "the model" if manifest.world_size == 1 else f"the mean model of {ranks} ranks"
    if ranks < manifest.world_size:
        if not may_be_partial and _learners_differ(run, manifest):
            hosts = manifest.hosts_beside([rank for part in parts for rank in part.ranks_here()])
            lack = f"lacks the files of {manifest.world_size - ranks} of its {manifest.world_size} ranks ({hosts})"
            raise UserError(PARTIAL.format(manifest.step, lack))
        whose = f"the mean model of {ranks} of the {manifest.world_size} ranks"
    origin = f"{whose} after step {manifest.step}"
    return SavedModel(checkpoint.mean_model(*parts), checkpoint.left_out(manifest), manifest.step, run, origin)


def _learners_differ(run: Path, manifest: Manifest) -> bool:
    """Return False if any rank's weights stand for those of all."""
    if manifest.members and len(manifest.members) == 1:
        return False
    keys = recipe_file.read(run / CONFIG)[0] if (run / CONFIG).is_file() else {}
    return not str(keys.get("algo")).startswith("ssgd")


def _parts(places: list[Path], step: int | None) -> list[Manifest]:
    """Return the parts of a fixed group's checkpoint: that of `step`, or else the newest complete one."""
    searched = [place if _has_manifest(place) else run_around(place) / "checkpoints" for place in places]
    if len(places) == 1:
        return [_manifest(searched[0], step)]
    if not any(_has_manifest(folder) or folders(folder) for folder in searched):
        raise UserError(f"none of {', '.join(map(str, places))} holds a script's checkpoint")
    if step is None:
        newest = [_manifest(folder, None) for folder in searched]
        chosen = choose([_held(disk, manifest) for disk, manifest in enumerate(newest)], list(map(str, places)))
        if chosen and chosen.is_complete:
            return _together([newest[part.disk] for part in chosen.parts])
        step = min(manifest.step for manifest in newest)  # only some hosts had finished the last save
    return _together([_manifest(folder, step) for folder in searched])


def _together(parts: list[Manifest]) -> list[Manifest]:
    """Return the parts. Raises UserError if they are not of one save."""
    with_files = [part for part in parts if part.files]  # a full disk may have only the mean
    for part in with_files:
        if part.files != with_files[0].files:
            raise UserError(f"{with_files[0].folder} and {part.folder} are not parts of one checkpoint")
    return parts


def _held(disk: int, manifest: Manifest) -> Held:
    has_mean = (manifest.folder / MEAN).exists()
    ranks = frozenset(range(manifest.world_size) if has_mean else manifest.ranks_here())
    branch = manifest.lineage.branch
    named_run = manifest.lineage.name if branch else ""  # without a branch, each checkpoint has a name of its own
    return Held(disk, manifest.folder, manifest.step, named_run, ranks=ranks, size=manifest.world_size, save=branch)


def data_fingerprint(run: Path) -> dict[str, float]:
    """Return the `Task.known_by` of the data that a run was trained on. It is empty if the run has not stored it."""
    stored = run_folder.read_result(run).get("data_fingerprint")
    if stored:
        return dict(stored)
    for folder in folders(run / "checkpoints"):
        with suppress(ValueError):  # `load` reports a damaged checkpoint
            return Manifest.read(folder).data
    for path in sorted(run.glob("checkpoints/*.pt"), reverse=True):
        if not damage(path, with_tensors=False):
            return dict(peek(path)["registered"][0]["data"])
    return {}


def run_around(path: Path) -> Path:
    """Return the run folder if `path` is its best.pt, its checkpoints/ or one of these, and otherwise `path`."""
    if _is_best(path):
        return path.parents[1] if path.parent.name == run_folder.RECORDS else path.parent
    for folder in (path.resolve(), path.resolve().parent):
        if folder.name == "checkpoints" and (_is_elastic(folder.parent) or folders(folder)):
            return folder.parent
    return path


def _is_best(path: Path) -> bool:
    """Return whether this is a run's best.pt. A script may have given the same name to a checkpoint of its own."""
    if path.name == best_model.FILE and path.is_file():
        _check_intact(path, with_tensors=False)
    return path.match("best*.pt") and best_model.record_in(path, with_tensors=False) is not None


def _check_intact(path: Path, with_tensors: bool) -> None:
    problem = damage(path, with_tensors)
    if problem:
        raise DataError(f"{path} is damaged ({problem})")


def _best(path: Path) -> SavedModel:
    state = peek(path)
    run = run_around(path)
    step = state["record"]["step"]
    loss = state["record"]["loss"]
    origin = f"the best model, after step {step} (held-out loss {loss:.4f})"
    weights = frozen_base.saved(run) | state["model"]
    return SavedModel(weights, state.get("left_out", {}), step, run, origin, state["record"])


def _is_elastic(run: Path) -> bool:
    return (run / run_folder.JOB).exists()


def _has_manifest(folder: Path) -> bool:
    """Return whether the folder is one checkpoint of a training command in a fixed group."""
    has_weights = any(folder.glob("learner-[0-9][0-9][0-9].pt")) or (folder / MEAN).exists()
    return has_weights and (folder / MANIFEST).exists()


def _manifest(folder: Path, step: int | None) -> Manifest:
    """Return the manifest of the checkpoint to read.

    Args:
        folder: One checkpoint, or the folder of all.
    """
    is_one = _has_manifest(folder)
    if step is None and not is_one:
        newest = checkpoint.newest(folder, say, only_model=True)
        if newest is None:
            raise UserError(f"{folder} holds no checkpoint")
        return newest
    try:
        manifest = Manifest.read(folder if is_one or step is None else folder_of(folder, step))
        problem = manifest.damage_of_model() if step in (None, manifest.step) else f"it is not of step {step}"
    except ValueError as error:
        raise UserError(str(error)) from error
    if problem:
        raise UserError(f"{manifest.folder}: {problem}")
    return manifest
