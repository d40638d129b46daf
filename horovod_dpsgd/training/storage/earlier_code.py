"""Keep each of a run's weights with the code of the user's network under which they were saved.

RUN/export has the code that trains now. If a resume finds other code there, that folder is first copied to
RUN/.horovod_dpsgd/earlier-code/N/export, beside a note of which weights belong to it.
"""

import json
import shutil
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from torch import nn

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system.files import write_json
from horovod_dpsgd.training.startup.task_checks import warn_once
from horovod_dpsgd.training.storage import best_model, run_folder
from horovod_dpsgd.training.storage.best_model import Record
from horovod_dpsgd.training.storage.export import model_folder
from horovod_dpsgd.training.task import Task

PACKAGE = "exported_network"  # in an export: all code of the network
SOURCES = f"{PACKAGE}/own"  # the user's files
VERSIONS = Path(run_folder.RECORDS, "earlier-code")
NOTE = "weights.json"  # the last step of a version, and the best evaluation until then. It is written last


def update(run: Path, task: Task, model: nn.Module, step: int) -> None:
    """Give RUN/export the code with which the run continues after `step`."""
    folder = run / model_folder.FOLDER
    with run_folder.writing(run):
        if not (folder / SOURCES).is_dir():
            return
        _forget_steps_after(run, step)
        with TemporaryDirectory() as scratch:
            task.save_config(model, Path(scratch))
            if _contents(Path(scratch, PACKAGE)).items() <= _contents(folder / PACKAGE).items():
                return
            changed = changed_files(_contents(Path(scratch, SOURCES)), folder / SOURCES)
        if step:
            for file in changed:
                warn_once(f"{file} has changed since step {step} was saved: only later weights belong to the new code")
            _keep_version(run, step)
        (folder / model_folder.LOADING).unlink(missing_ok=True)  # first, so that a crash leaves the folder incomplete
        shutil.rmtree(folder / SOURCES)
        model_folder.prepare(run, task, model)


def find(run: Path, step: int, best: Record | None = None) -> Path:
    """Return the folder whose `export` belongs to the checkpoint of `step`, or else to the `best` model."""
    for version, note in _notes(run).items():
        if best is None and step <= note["last_step"]:
            return version
        if best and note["best"] and (best["step"], best["loss"]) == (note["best"]["step"], note["best"]["loss"]):
            return version
    return run


def changed_files(contents: Mapping[Path, bytes], copies: Path) -> list[Path]:
    """Return the files, given by their paths in `copies`, that have other contents there."""
    copied = [file for file in sorted(contents) if (copies / file).is_file()]
    return [file for file in copied if (copies / file).read_bytes() != contents[file]]


def _contents(folder: Path) -> dict[Path, bytes]:
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def _notes(run: Path) -> dict[Path, dict[str, Any]]:
    """Return the note of each earlier version, the oldest first."""
    notes = {}
    for path in sorted((run / VERSIONS).glob(f"*/{NOTE}")):
        try:
            notes[path.parent] = json.loads(path.read_text())
        except (OSError, ValueError) as error:
            raise DataError(f"cannot read {path}: {error}") from error
    return notes


def _forget_steps_after(run: Path, step: int) -> None:
    """A run repeats these steps, with its present code, if their checkpoints were damaged or removed."""
    for version, note in _notes(run).items():
        if note["last_step"] > step:
            write_json(version / NOTE, note | {"last_step": step})


def _keep_version(run: Path, last_step: int) -> None:
    version = run / VERSIONS / f"{len(list((run / VERSIONS).glob('*'))) + 1:04d}"
    shutil.copytree(run / model_folder.FOLDER, version / model_folder.FOLDER, copy_function=shutil.copyfile)
    best = best_model.saved_record(run)  # it may be of a later step than the last checkpoint
    write_json(version / NOTE, {"last_step": last_step, "best": best})
