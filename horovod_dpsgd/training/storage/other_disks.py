"""Give every disk of a fixed group what a resume reads beside the checkpoints, from the disk with the newest work.

Each disk's keeper writes these files by itself, so they cross the link only to a disk that has missed them.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.job.disks import Disks, broadcast_file
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.system.files import write_whole
from horovod_dpsgd.training.storage import best_model, frozen_base, run_folder, user_files
from horovod_dpsgd.training.storage.checkpoints import manifest
from horovod_dpsgd.training.storage.export import model_folder
from horovod_dpsgd.training.storage.run_log import CONFIG, INTERRUPTED, METRICS, RESULT

WEIGHTS = (".pt", ".bin", ".safetensors")  # such as a best model. No resume needs them

Files = dict[Path, bytes]


class Progress(NamedTuple):
    """How far the run in a folder has come. It is greater for the folder with the newer work.

    Attributes:
        rewinds: How often the user has sent it back to an earlier step.
        saved: The step of its newest checkpoint, or -1.
        ended: The step of its result if that is later, or -1. A run need not save checkpoints.
    """

    rewinds: int = 0
    saved: int = -1
    ended: int = -1
    has_recipe: bool = False

    @classmethod
    def of(cls, folder: Path) -> Progress:
        checkpoints = manifest.folders(folder / "checkpoints")
        saved = max(map(manifest.step_of, checkpoints), default=-1)
        ended = run_folder.read_result(folder).get("steps", -1)
        return cls(_rewinds(checkpoints), saved, ended if ended > saved else -1, run_folder.has_recipe(folder))


def _rewinds(checkpoints: list[Path]) -> int:
    for checkpoint in checkpoints:
        with suppress(ValueError, DataError):  # the search for a checkpoint reports it
            return len(manifest.Manifest.read(checkpoint).lineage.rewinds)
    return 0


def _foremost(progress: dict[int, Progress]) -> int:
    """Return the first of the ranks whose folders have the newest work."""
    return max(progress, key=progress.__getitem__)


def _set_aside_run(folder: Path) -> None:
    """Rename the files of a run without a checkpoint, since another one takes its folder."""
    for name in (CONFIG, METRICS, RESULT, INTERRUPTED, frozen_base.FILE):
        user_files.set_aside(folder / name)
    best_model.set_aside(folder)


def newest_disk(folder: Path, disks: Disks) -> int:
    """Return the keeper of the disk with the newest work. Collective."""
    return _foremost(disks.by_keepers(partial(Progress.of, folder)))


def stored_recipe(folder: Path, learners: Learners) -> tuple[str | None, str]:
    """Return the run's recipe, which is that of the folder with the newest work. Collective.

    Returns:
        Its text, "" if this rank's folder has the same, or None if the job has no run to resume.
        And its host, or "" if all folders have the same.
    """
    own = ""
    with suppress(OSError, ValueError):  # it is reported when the recipe is read
        own = (folder / CONFIG).read_text(encoding="utf-8")
    progress = Progress.of(folder) if own else Progress()
    source = _foremost(dict(enumerate(learners.gather(progress))))
    text = str(learners.broadcast(own, source))
    if not text and not learners.broadcast(run_folder.has_recipe(folder)):
        return None, ""
    is_everywhere = all(learners.gather(text == own))
    return "" if text == own else text, "" if is_everywhere else learners.hosts[source]


def describe_run(folder: Path, disks: Disks) -> None:
    """Give each disk without a checkpoint the run's recipe, export and records, which its task reads. Collective."""
    progress = disks.by_keepers(partial(Progress.of, folder))
    source = _foremost(progress)
    new_disks = [keeper for keeper, each in progress.items() if each.saved < 0]
    if new_disks and source not in new_disks:
        files = _from(source, disks, partial(_description, folder))
        disks.by_keepers(lambda: _take_description(folder, files) if disks.learners.rank in new_disks else None)


def catch_up(folder: Path, disks: Disks) -> None:
    """Give each disk the metrics and the best model that it has missed. Call it when the job will train."""
    if disks.is_shared:
        return
    progress = disks.by_keepers(partial(Progress.of, folder))
    source = _foremost(progress)
    if progress[source].saved < 0:
        disks.by_keepers(partial(model_folder.remove, folder))  # an earlier start may have left another model's
        return
    newest = progress[source].rewinds, progress[source].saved
    behind = [keeper for keeper, each in progress.items() if (each.rewinds, each.saved) < newest]
    if behind:
        files = _from(source, disks, partial(_read, folder, [folder / METRICS]))
        disks.by_keepers(lambda: _write(folder, files) if disks.learners.rank in behind else None)
    _share_best_model(folder, disks)


def _from(source: int, disks: Disks, read: Callable[[], Files]) -> Files:
    files: Files = {}
    disks.by_keepers(lambda: files.update(read()) if disks.learners.rank == source else None)
    return dict(disks.learners.broadcast(files, source))


def _description(folder: Path) -> Files:
    paths = [folder / CONFIG, *(folder / model_folder.FOLDER).rglob("*"), *(folder / run_folder.RECORDS).rglob("*")]
    return _read(folder, [path for path in paths if path.suffix not in WEIGHTS])


def _take_description(folder: Path, files: Files) -> None:
    own = _description(folder)
    if files.items() <= own.items():
        return
    if own.get(Path(CONFIG)) != files.get(Path(CONFIG)):  # then these may be of another run
        _set_aside_run(folder)
    model_folder.remove(folder)
    _write(folder, files)


def _read(folder: Path, paths: list[Path]) -> Files:
    return {path.relative_to(folder): path.read_bytes() for path in paths if os.path.isfile(path)}


def _write(folder: Path, files: Files) -> None:
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        write_whole(folder / name, content)


def _share_best_model(folder: Path, disks: Disks) -> None:
    learners = disks.learners
    records = disks.by_keepers(partial(best_model.saved_record, folder))
    source = 0
    for keeper, record in records.items():
        if record and best_model.is_better(record, records[source]):
            source = keeper
    best = records[source]
    receivers = [keeper for keeper, record in records.items() if best and best_model.is_better(best, record)]
    if not receivers:
        return
    involved = [source, *receivers]
    group = learners.among(involved if learners.rank in involved else [learners.rank])
    if learners.rank in involved:
        pieces = broadcast_file(best_model.place(folder), 0, group)
        if learners.rank != source:
            best_model.take_copy(folder, pieces)
        for _ in pieces:  # the source sends them, and a disk that has failed must not leave it waiting
            pass
    learners.barrier("copying the best model")
