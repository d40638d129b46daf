"""Give every disk of a fixed group what a resume reads beside the checkpoints.

Each disk's keeper writes these files by itself, so they cross the link only to a disk that is new to the run.
"""

import os
from contextlib import suppress
from functools import partial
from pathlib import Path

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.job.disks import Disks, source_among
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.system.files import write_whole
from horovod_dpsgd.training.storage import run_folder
from horovod_dpsgd.training.storage.export import model_folder
from horovod_dpsgd.training.storage.run_log import CONFIG

WEIGHTS = (".pt", ".bin", ".safetensors")  # such as a best model. No resume needs them


def stored_recipe(folder: Path, learners: Learners) -> str:
    """Return the text of the run's recipe if this rank's folder has another or none, and otherwise "". Collective.

    The run's is that of the first rank with a checkpoint, or else rank 0's.
    """
    own = ""
    with suppress(OSError, ValueError):  # it is reported when the recipe is read
        own = (folder / CONFIG).read_text(encoding="utf-8")
    have_checkpoints = learners.gather(bool(own) and run_folder.has_checkpoint(folder))
    source = source_among(dict(enumerate(have_checkpoints))) or 0
    text = str(learners.broadcast(own, source))
    return "" if text == own else text


def complete(folder: Path, disks: Disks) -> None:
    """Copy the run's description to each disk without a checkpoint, from the first that has one. Collective."""
    if disks.is_shared:
        return
    learners = disks.learners
    have_checkpoints = disks.by_keepers(partial(run_folder.has_checkpoint, folder))
    if all(have_checkpoints.values()):
        return
    source = source_among(have_checkpoints)
    files = {}
    if source is not None:
        files = disks.by_keepers(lambda: _read(folder) if learners.rank == source else {})[source]
    disks.by_keepers(lambda: None if have_checkpoints[learners.rank] else _replace(folder, files))


def _read(folder: Path) -> dict[Path, bytes]:
    paths = [folder / CONFIG, *(folder / model_folder.FOLDER).rglob("*"), *(folder / run_folder.RECORDS).rglob("*")]
    wanted = [path for path in paths if os.path.isfile(path) and path.suffix not in WEIGHTS]
    try:
        return {path.relative_to(folder): path.read_bytes() for path in wanted}
    except OSError as error:
        raise UserError(f"cannot read {error.filename}: {error.strerror}") from error


def _replace(folder: Path, files: dict[Path, bytes]) -> None:
    try:
        model_folder.remove(folder)  # an earlier start may have left that of another model
        for name, content in files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            write_whole(folder / name, content)
    except OSError as error:
        raise UserError(f"cannot write to {folder}: {error.strerror}") from error
