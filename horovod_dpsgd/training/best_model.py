"""The evaluated mean with the lowest held-out loss, which a run keeps in RUN/best.pt.

Every learner holds the mean while it is evaluated, so keeping it needs no communication. In an elastic job each learner
offers it to its own disk, and so it survives the loss of a host.
"""

import math
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypedDict

from torch import nn

from horovod_dpsgd.algorithms.base import copy_state
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system.checkpoint_files import CheckpointError, damage, peek, write_state
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training import frozen_base, model_folder, run_folder
from horovod_dpsgd.training.evaluation import Heldout

FILE = "best.pt"


class Record(TypedDict):
    """An evaluation, as `best` in `result.json` has it."""

    step: int
    loss: float
    error_percent: float


class BestModel:
    """Tracks the best evaluation of a run. writes: whether this process also saves its model.

    record: the best evaluation so far. The file of a host that has joined after it holds a worse model.
    """

    def __init__(self, run: Path, writes: bool) -> None:
        self.record: Record | None = None
        self._run, self._path, self._writes = run, run / FILE, writes
        self._saved_loss = math.inf
        self._writer = ThreadPoolExecutor(1, "horovod_dpsgd-best")  # so that no partner waits for this disk
        self._writing: list[Future[None]] = []
        self._unwritten = deque[dict[str, Any]](maxlen=1)  # or copies of the model would pile up behind a slow disk

    def begin(self, step: int) -> None:
        """Take over the file of a resumed run, which may be newer than its checkpoint."""
        if not (self._writes and self._path.exists()):
            return
        if step == 0:  # without a checkpoint nothing shows that the data are the same
            self._path.unlink(missing_ok=True)
        elif problem := damage(self._path):
            say(f"warning: {self._path} is damaged ({problem}): the next evaluation replaces it")
            self._path.unlink(missing_ok=True)
        else:
            self.note(saved := peek(self._path)["record"])
            self._saved_loss = saved["loss"]

    def note(self, record: Record) -> bool:
        """Return whether this evaluation is the best so far, and if so remember it."""
        is_best = record["loss"] < (self.record["loss"] if self.record else math.inf)
        if is_best:
            self.record = record
        return is_best

    def update(self, step: int, heldout: Heldout, model: nn.Module) -> bool:
        """Call it while `model` holds the weights that were evaluated. Returns whether they are the best so far."""
        record = Record(step=step, loss=heldout.loss, error_percent=heldout.error_percent)
        if self._writes and heldout.loss < self._saved_loss:
            self._saved_loss = heldout.loss
            state = {"record": record, "model": model.state_dict()}
            frozen_base.leave_out(state, model_folder.base_weights(self._run, model), None)
            self._unwritten.append(copy_state(state))
            self._writing.append(self._writer.submit(self._write))
        return self.note(record)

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
                for abandoned in self._run.glob(f".{FILE}.*"):
                    abandoned.unlink()
                if not self._path.exists() or state["record"]["loss"] < peek(self._path)["record"]["loss"]:
                    write_state(self._path, state)
        except (CheckpointError, OSError) as error:  # a full disk must not end a run that can be saved later
            say(f"warning: the best model, of step {state['record']['step']}, is not saved: {error}")


def read(path: Path) -> dict[str, Any]:
    """Return the "record" and the "model" in a file, and for LoRA the base's fingerprints in "left_out"."""
    if problem := damage(path):
        raise DataError(f"{path} is damaged ({problem})")
    return dict(peek(path))


def find(runs: list[Path]) -> Path:
    """Return the best model in the folders that the hosts of one run have. Raises DataError if none has it."""
    records = {run / FILE: read(run / FILE)["record"] for run in runs if (run / FILE).exists()}
    if not records:
        raise DataError(f"{runs[0]} has no {FILE}: it has not been evaluated, or only by version 0.6 or earlier")
    path = min(records, key=lambda path: records[path]["loss"])
    for best in filter(None, (run_folder.read_result(run).get("best") for run in runs)):
        if best["step"] != records[path]["step"] and best["loss"] < records[path]["loss"]:
            raise DataError(
                f"the best model is that of step {best['step']}, but this folder has step {records[path]['step']}: "
                f"use the folder of a host that was training then, or give {path} in place of the run"
            )
    return path
