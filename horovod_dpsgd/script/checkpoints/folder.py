"""The files of `checkpointing()`: the newest checkpoint, and the one before it in case the newest is damaged.

A file's name holds the number of batches trained on (`Progress.batches`). The highest count is loaded, and a writer
deletes only lower ones. So no lock is needed, and a writer that was suspended or cut off can do no harm.
"""

import logging
import pickle
import re
import uuid
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch

from horovod_dpsgd.errors import DataError, MachineError
from horovod_dpsgd.system.checkpoint_files import CheckpointError, damage, peek, write_state
from horovod_dpsgd.system.files import write_whole

log = logging.getLogger(__name__)

NAME = re.compile(r"checkpoint-(\d+)\.pt")
PARTIAL = re.compile(r"\.checkpoint-(\d+)\.pt\.\w+")
UNREADABLE = (OSError, RuntimeError, EOFError, pickle.UnpicklingError)  # what torch.load raises


class CheckpointFolder:
    """job: a name that is saved in each file, and that only the learners of this job have."""

    def __init__(self, path: Path, job: str) -> None:
        self.path, self._job = path, job
        self._at_start: set[Path] = set()

    def load(self, batches: int) -> Any:
        """Return the newest intact checkpoint, or None if none has a batch count above `batches`."""
        self._check_writable()
        damaged: dict[Path, str] = {}
        state = None
        while state is None:
            self._at_start = set(files := self._files(NAME))
            if not (newer := [path for path, count in files.items() if count > batches and path not in damaged]):
                break
            path = newer[-1]
            try:
                if problem := damage(path):
                    damaged[path] = f"{path} cannot be loaded, because it is damaged ({problem})"
                else:
                    state = torch.load(path, map_location="cpu", weights_only=True)
            except UNREADABLE as error:
                if path.exists() or path.is_symlink():  # else a newer one has just replaced it
                    raise DataError(f"{path} cannot be loaded. Delete it to train without it: {error}") from None
        if damaged and state is None and not batches:
            raise DataError(f"{'; '.join(damaged.values())}. No checkpoint is intact: delete them to start from step 0")
        for path, problem in damaged.items():
            log.warning("%s. It is renamed to *.damaged, and the run resumes from the state before it", problem)
            with suppress(FileNotFoundError):  # another learner has renamed it
                path.rename(f"{path}.damaged")
        return state

    def save(self, state: dict[str, Any], batches: int) -> Path | None:
        """Return the new file, or None if this job has saved one as recent. Raises CheckpointError or OSError."""
        files = self._files(NAME)
        for path in [path for path in files if self._is_of_another_run(path)]:
            problem = f"another run has saved {path} meanwhile: give each run a folder of its own"
            if files.pop(path) >= batches:
                raise CheckpointError(problem)
            log.warning(problem)
        if (newest := max(files.values(), default=-1)) >= batches:
            if newest > batches:
                log.warning("step %d is not saved: a checkpoint in %s has seen more training", state["step"], self.path)
            return None
        abandoned = [path for path, count in self._files(PARTIAL).items() if count <= batches]
        for path in [*list(files)[:-1], *abandoned]:  # before writing, so that the disk needs room for only two
            path.unlink(missing_ok=True)
        write_state(path := self.path / f"checkpoint-{batches:012d}.pt", state | {"job": self._job}, must_load=True)
        return path

    def holds(self, batches: int) -> bool:
        """Return whether there is a checkpoint with a batch count of at least `batches`."""
        return any(count >= batches for count in self._files(NAME).values())

    def _is_of_another_run(self, path: Path) -> bool:
        try:
            return path not in self._at_start and peek(path).get("job") != self._job
        except UNREADABLE:  # it has just been deleted, or it is damaged
            return False

    def _check_writable(self) -> None:
        probe = self.path / f".probe-{uuid.uuid4().hex}"
        try:
            self.path.mkdir(parents=True, exist_ok=True)
            write_whole(probe, b"")
            probe.unlink()
        except OSError as error:
            raise MachineError(f"checkpoints cannot be written to {self.path} and renamed there: {error}") from None

    def _files(self, pattern: re.Pattern[str]) -> dict[Path, int]:
        """Return the matching files, the oldest first, with the batch counts in their names."""
        return {path: int(match[1]) for path in sorted(self.path.glob("*")) if (match := pattern.fullmatch(path.name))}
