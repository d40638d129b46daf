"""Keep the evaluated mean with the lowest held-out loss, or whatever `Task.best_by` names, in RUN/best.pt.

Every learner holds the mean while it is evaluated, so keeping it needs no communication. Each disk gets it from
its own ranks, and so it survives the loss of a host.

Many scripts write a best.pt of their own. If the name is taken, the run uses RUN/.horovod_dpsgd/best.pt.
"""

import math
import os
import pickle
import socket
from collections import deque
from collections.abc import Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypedDict, cast

from torch import nn

from horovod_dpsgd.algorithms.base import copy_state
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system.checkpoint_files import CheckpointError, damage, peek, write_state
from horovod_dpsgd.system.files import atomic_file, write_whole
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.evaluation import Heldout
from horovod_dpsgd.training.startup.task_checks import warn_once
from horovod_dpsgd.training.storage import frozen_base, run_folder, user_files
from horovod_dpsgd.training.storage.export import model_folder
from horovod_dpsgd.training.task import Task

FILE = "best.pt"
SET_ASIDE = "set-aside.txt"  # among the run's records: the new name of a best.pt that the user had put there


class _Evaluation(TypedDict):
    step: int
    loss: float
    error_percent: float


class Record(_Evaluation, total=False):
    """An evaluation, as `best` in `result.json` has it.

    Attributes:
        chosen_by: The name and value of the figure that ranks it, unless that is the loss.
    """

    chosen_by: dict[str, float]


def is_better(record: Record, other: Record | None) -> bool:
    """Return whether an evaluation beats another of the same run. One that has diverged beats nothing."""
    if not math.isfinite(record["loss"]):
        return False
    return other is None or _ranking(record) < _ranking(other)


def _ranking(record: Record) -> tuple[float, ...]:
    return *record.get("chosen_by", {}).values(), record["loss"]


def record_of(step: int, heldout: Heldout, task: Task) -> Record:
    record = Record(step=step, loss=heldout.loss, error_percent=heldout.error_percent)
    name = task.best_by
    if name != "loss":
        figures = heldout.figures(task)
        if name in figures:
            record["chosen_by"] = {name: figures[name]}
        else:
            warn_once(f"the task's best_by, {name!r}, is none of its held-out figures, so the loss chooses {FILE}")
    return record


class BestModel:
    """Tracks the best evaluation of a run.

    Args:
        writes: Whether this process also saves its model.

    Attributes:
        record: The best evaluation so far. The file of a host that has joined after it holds a worse model.
    """

    def __init__(self, run: Path, writes: bool) -> None:
        self.record: Record | None = None
        self._run = run
        self._writes = writes
        self._saved: Record | None = None
        self._writer = ThreadPoolExecutor(1, "horovod_dpsgd-best")  # so that no partner waits for this disk
        self._writing: list[Future[None]] = []
        self._unwritten = deque[dict[str, Any]](maxlen=1)  # or copies of the model would pile up behind a slow disk

    def begin(self, step: int) -> None:
        """Take over the file of a resumed run, which may be newer than its checkpoint."""
        if not self._writes:
            return
        with run_folder.writing(self._run, "best"):
            for path in _places(self._run):
                if path.is_file() and (problem := damage(path)):
                    say(f"warning: {path} is damaged, or no file of PyTorch ({problem}): the run does not use it")
                # Without a checkpoint nothing shows that the data are the same
                earlier = record_in(path) if step == 0 else None
                if earlier and earlier["step"]:
                    user_files.set_aside(path)
                elif earlier:  # an untrained model
                    path.unlink()
            _, saved = _locate(self._run)
            if saved:
                self.note(saved)
                self._saved = saved

    def warn_if_lost(self) -> None:
        """Call it after `begin`, if this disk should have the model of the best evaluation."""
        if self._writes and self.record and is_better(self.record, self._saved):
            say(f"warning: the best model, of step {self.record['step']}, is on no disk of this job")

    def note(self, record: Record) -> bool:
        """Return whether this evaluation is the best so far, and if so remember it."""
        is_best = is_better(record, self.record)
        if is_best:
            self.record = record
        return is_best

    def update(self, step: int, heldout: Heldout, model: nn.Module, task: Task) -> bool:
        """Call it while `model` holds the weights that were evaluated. Returns whether they are the best so far."""
        record = record_of(step, heldout, task)
        if self.would_save(record):
            state = {"record": record, "model": model.state_dict()}
            frozen_base.leave_out(state, model_folder.base_weights(self._run, model))
            self.save(copy_state(state))
        return self.note(record)

    def would_save(self, record: Record) -> bool:
        """Return whether this process should `save` the model of this evaluation."""
        return self._writes and is_better(record, self._saved)

    def save(self, state: dict[str, Any]) -> None:
        """Start to write the "record" and the "model" of an evaluation. Training must not change these tensors."""
        self._saved = state["record"]
        self._unwritten.append(state)
        self._writing.append(self._writer.submit(self._write))

    def wait(self) -> None:
        """Return when the file is written."""
        while self._writing:
            self._writing.pop().result()

    def _write(self) -> None:
        if not self._unwritten:
            return
        state = self._unwritten.pop()
        try:
            with run_folder.writing(self._run, "best"):
                path, saved = _locate(self._run)
                path.parent.mkdir(exist_ok=True)
                for abandoned in path.parent.glob(f".{FILE}.{'[0-9a-f]' * 32}"):
                    abandoned.unlink()
                if is_better(state["record"], saved):
                    write_state(path, state)
        except (CheckpointError, OSError) as error:  # a full disk must not end a run that can be saved later
            _warn_unsaved(f"the best model, of step {state['record']['step']},", error)


def take_copy(run: Path, pieces: Iterable[bytearray]) -> None:
    """Store the file that another disk has."""
    path = place(run)
    try:
        path.parent.mkdir(exist_ok=True)
        with atomic_file(path) as file:
            file.writelines(pieces)
    except OSError as error:
        _warn_unsaved("the best model", error)


def _warn_unsaved(model: str, error: Exception) -> None:
    say(f"warning: {model} is not saved on {socket.gethostname()}: {error}")


def set_aside(run: Path) -> None:
    """Rename the folder's best model, which may be of another run."""
    path, record = _locate(run)
    if record:
        user_files.set_aside(path)


def set_aside_foreign(run: Path) -> None:
    """Call it before a new run starts. A best model in its folder is another run's, which the user has put there."""
    renamed = record_in(run / FILE) and user_files.set_aside(run / FILE)
    if renamed:
        (run / user_files.RECORDS).mkdir(exist_ok=True)
        write_whole(run / user_files.RECORDS / SET_ASIDE, renamed.name)


def follow_set_aside(path: Path, run: Path) -> Path:
    """Return where a file of the user is now. `set_aside_foreign` may have renamed it, also in an earlier start."""
    note = run / user_files.RECORDS / SET_ASIDE
    if path.resolve() == run.resolve() / FILE and note.exists():
        return run / note.read_text()
    return path


def _places(run: Path) -> tuple[Path, Path]:
    return run / FILE, run / user_files.RECORDS / FILE


def _locate(run: Path) -> tuple[Path, Record | None]:
    """Return where the run's best model is or is to be written, and its evaluation if it exists."""
    usual, other = _places(run)
    if other.exists():
        return other, record_in(other)
    record = record_in(usual)
    is_taken = os.path.lexists(usual) and not record
    return other if is_taken else usual, record


def place(run: Path) -> Path:
    """Return where the run's best model is, or is to be written."""
    return _locate(run)[0]


def saved_record(run: Path) -> Record | None:
    """Return the evaluation of the best model that this folder has, if any."""
    return _locate(run)[1]


def record_in(path: Path, with_tensors: bool = True) -> Record | None:
    """Return the evaluation in a file, or None unless it is an intact best model of a run, as `damage` checks it."""
    if not path.is_file() or damage(path, with_tensors):
        return None
    try:
        state = peek(path)
    except RuntimeError, pickle.UnpicklingError:  # such as TorchScript, or a pickled model
        return None
    record = state.get("record") if isinstance(state, dict) else None
    return cast(Record, record) if isinstance(record, dict) and record.keys() >= Record.__required_keys__ else None


def find(runs: list[Path]) -> Path:
    """Return the best model in the folders that the hosts of one run have. Raises DataError if none has it."""
    records = {path: record for path, record in map(_locate, runs) if record}
    if not records:
        if (runs[0] / FILE).exists():
            raise DataError(f"{runs[0] / FILE} is damaged, or was not written by the run")
        raise DataError(f"{runs[0]} has no {FILE}: no evaluation has saved its model there")
    path = min(records, key=lambda path: _ranking(records[path]))
    for best in filter(None, (run_folder.read_result(run).get("best") for run in runs)):
        if best["step"] != records[path]["step"] and is_better(best, records[path]):
            raise DataError(
                f"the best model is that of step {best['step']}, but this folder has step {records[path]['step']}: "
                f"use the folder of a host that was training then, or give {path} in place of the run"
            )
    return path
