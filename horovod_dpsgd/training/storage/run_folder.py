"""Create and lock a run's folder. The hosts of a job may share one, or have one each."""

import fcntl
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from torch import nn

from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.system.files import json_numbers, write_json, write_whole
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.startup.task_checks import check_classes
from horovod_dpsgd.training.storage import frozen_base
from horovod_dpsgd.training.storage.checkpoints import checkpoint
from horovod_dpsgd.training.storage.checkpoints.manifest import folders
from horovod_dpsgd.training.storage.export import model_folder
from horovod_dpsgd.training.storage.run_log import CONFIG, INTERRUPTED, METRICS, RESULT, whole_lines
from horovod_dpsgd.training.storage.user_files import RECORDS, set_aside
from horovod_dpsgd.training.task import Task

JOB = ".job"  # holds the name of the last elastic job that has used the folder


def claim(folder: Path, resume: bool, job: str = "") -> None:
    """Create the folder if needed, and keep other jobs out until this process ends. Raises RecipeError or OSError.

    Args:
        job: The name of an elastic job, whose learners and their replacements all claim the folder.
    """
    was_elastic = os.path.exists(folder / JOB)
    is_own = was_elastic and (folder / JOB).read_text() == job
    if has_recipe(folder) and not (resume or is_own):
        raise RecipeError(f"{folder} already holds a run: give another --output, or --resume to continue it")
    if folders(folder / "checkpoints") if job else was_elastic and any(folder.glob("checkpoints/*.pt")):
        launcher = "horovodrun, mpirun or torchrun" if job else "horovod-dpsgd elastic"
        raise RecipeError(f"{folder} was trained under {launcher}: resume it in the same way")
    folder.mkdir(parents=True, exist_ok=True)
    if not (has_recipe(folder) or was_elastic or has_checkpoint(folder)):
        for name in (METRICS, RESULT, INTERRUPTED, frozen_base.FILE):
            set_aside(folder / name)
    lock = os.open(folder / ".lock", os.O_RDWR | os.O_CREAT)  # closed, and free again, when the process ends
    if not is_own:
        _lock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB, folder)
        if job:
            write_whole(folder / JOB, job)
        else:
            checkpoint.remove_unfinished(folder / "checkpoints")
    if was_elastic and not (folder / CONFIG).exists() and not any(folder.glob("checkpoints/*.pt")):
        _remove_refused_start(folder, lock)
    if job:
        _lock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB, folder)


def _remove_refused_start(folder: Path, lock: int) -> None:
    """Remove the files of `write_start` from a folder in which nothing was trained: they may be of another model."""
    try:
        fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:  # other learners of this job may be starting, and have just written them
        return
    (folder / frozen_base.FILE).unlink(missing_ok=True)
    model_folder.remove(folder)


@contextmanager
def writing(folder: Path, what: str = "files") -> Iterator[None]:
    """Let the learners that share this folder run the block one at a time."""
    folder.mkdir(parents=True, exist_ok=True)
    with open(folder / f".lock-{what}", "a") as file:
        _lock(file.fileno(), fcntl.LOCK_EX, folder)
        yield


def _lock(descriptor: int, mode: int, folder: Path) -> None:
    try:
        fcntl.lockf(descriptor, mode)
    except (BlockingIOError, PermissionError) as error:
        raise RecipeError(f"another job is writing to {folder}") from error
    except OSError as error:  # file systems without locks
        say(f"{folder} cannot be locked ({error.strerror}): make sure that no other job writes there")


def has_recipe(folder: Path) -> bool:
    """Return whether a run has begun in the folder. `Path.exists` would raise if the folder cannot be read."""
    return os.path.exists(folder / CONFIG)


def has_checkpoint(folder: Path) -> bool:
    """Return whether the run has a checkpoint, of a fixed group or of an elastic job."""
    return bool(folders(folder / "checkpoints")) or any(folder.glob("checkpoints/*.pt"))


def read_result(folder: Path) -> dict[str, Any]:
    """Return the run's result. It is empty if the file is missing or damaged."""
    try:
        return dict(json.loads((folder / RESULT).read_text()))
    except OSError, ValueError:
        return {}


def resume_task(folder: Path, task: Task) -> None:
    """Let a task continue the run in `folder`. Raises DataError if its classes have changed."""
    task.load_config(folder / model_folder.FOLDER)
    check_classes(model_folder.saved_classes(folder) or read_result(folder).get("classes") or (), task)


def write_task(folder: Path, task: Task, model: nn.Module | None = None) -> None:
    """Store what the task knows about its model and its data."""
    model_folder.prepare(folder, task, model)
    write_data_record(folder, task)


def write_data_record(folder: Path, task: Task) -> None:
    (folder / RECORDS).mkdir(exist_ok=True)
    task.save_data_record(folder / RECORDS)


def final_metrics(folder: Path, step: int) -> list[dict[str, float]]:
    """Return the metrics of a run that has ended at `step`, or none if the folder holds no such run."""
    with writing(folder):
        has_ended = read_result(folder).get("steps") == step and (folder / METRICS).exists()
        return list(map(json.loads, whole_lines((folder / METRICS).read_text()))) if has_ended else []


# What every learner of an elastic job writes, so that each disk has a complete run


def write_start(folder: Path, recipe: Recipe, task: Task, model: nn.Module) -> None:
    with writing(folder):
        model_folder.prepare(folder, task, model)
        base = model_folder.base_weights(folder, model)
        if base:
            frozen_base.write_once(folder, model, without=() if recipe.save_frozen else base)


def write_recipe(folder: Path, recipe: Recipe, task: Task) -> None:
    """Call it once the job has admitted this learner. From then on the folder holds a run, on these data."""
    with writing(folder):
        write_data_record(folder, task)
        write_whole(folder / CONFIG, recipe.text())


def write_metrics(folder: Path, lines: list[dict[str, float]]) -> None:
    write_whole(folder / METRICS, "".join(f"{json.dumps(line)}\n" for line in json_numbers(lines)))


def write_end(folder: Path, result: dict[str, Any], metrics: list[dict[str, float]], overwrites: bool) -> None:
    """Write the result and the metrics.

    Args:
        overwrites: Whether to replace a result of the same step.
    """
    with writing(folder):
        if overwrites or read_result(folder).get("steps") != result["steps"]:
            write_metrics(folder, metrics)
            write_json(folder / RESULT, result)
        (folder / INTERRUPTED).unlink(missing_ok=True)
