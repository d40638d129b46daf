"""The checkpoint that the library keeps for a script: the mean of the learners, and all that is registered.

A file's name holds the training that it has seen (`Progress.batches`). The one with most is loaded, and a writer
deletes only those with less. So no lock is needed, and a writer that was suspended or cut off can do no harm.
"""

from __future__ import annotations

import logging
import pickle
import re
import tempfile
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import torch
from torch import nn

from horovod_dpsgd.errors import DataError, MachineError
from horovod_dpsgd.job.elastic.health import survey
from horovod_dpsgd.job.signals import Asked, DeferredSignals
from horovod_dpsgd.script.run import Run
from horovod_dpsgd.script.state_sync import DECENTRALIZED
from horovod_dpsgd.system.files import sync

log = logging.getLogger(__name__)

NAME = re.compile(r"checkpoint-(\d+)\.pt")
PARTIAL = re.compile(r"\.checkpoint-(\d+)\.pt\.\w+")
UNREADABLE = (OSError, RuntimeError, EOFError, pickle.UnpicklingError)  # what torch.save and torch.load raise


class Checkpoint:
    """See `DecentralizedOptimizer.checkpointing`."""

    def __init__(self, run: Run, folder: Path, every: int) -> None:
        if not isinstance(every, int) or every < 1:
            raise ValueError(f"every is a number of steps, 1 or more, not {every!r}")
        self._run, self._folder, self._every = run, folder.expanduser().absolute(), every
        self._learners, self._signals = run.algorithm.learners.patient(), DeferredSignals()
        run.on_step = _not_entered

    @contextmanager
    def kept(self) -> Iterator[None]:
        run = self._run
        run.on_step = None
        readers = self._learners.permanent  # in a fixed group only rank 0 needs to see the folder
        if (state := readers.by_first(self._read) if readers.size > 1 else self._read()) is not None:
            run.load_checkpoint(state)
        del state
        run.stop_at((run.step // self._every + 1) * self._every)
        self._at_start = survey(self._trained_tensors())  # infinities that belong to the model, as in a mask
        with self._signals.listening(), run.requests(self._signals) as self._asked:
            run.on_step = self._save_if_due
            try:
                yield
            except SystemExit as exit_:
                if type(exit_) is SystemExit and not exit_.code:  # the library's own exits are of a subclass
                    raise RuntimeError("the script has exited inside checkpointing(): use break to end it") from exit_
                raise
            finally:
                run.on_step = None
            if not self._save():
                raise MachineError(f"the final checkpoint could not be saved in {self._folder}")
        self._signals.deliver()

    def _save_if_due(self, last: int, step: int) -> None:
        asked = self._asked(last, step)
        self._run.stop_at((step // self._every + 1) * self._every)
        if asked or step // self._every > last // self._every:
            self._save()
            self._signals.deliver(must_end=asked is Asked.END)

    def _save(self) -> bool:
        """Return False if the state could not be saved. Collective."""
        run, learners = self._run, self._learners
        with run.averaged(*self._modules()):
            # After a partition the counts differ. All take the largest, so that no later save seems to be older
            table = torch.zeros(2, learners.size, dtype=torch.float64, device="cpu")
            table[0, learners.rank], table[1, learners.rank] = run.progress.batches, 1
            counts, shares = learners.mean(table)
            run.progress.batches = round(float((counts / shares).nan_to_num().max()))
            for _ in range(learners.size):  # if the first learner dies in writing, the mean makes another one first
                outcome = learners.mean_of((1 if self._write() else -1) if run.is_first else 0)
                if outcome:
                    return outcome > 0
        return True  # this learner is behind the job, whose first learner saves

    def _trained_tensors(self) -> list[torch.Tensor]:
        algorithm, registered = self._run.algorithm, nn.ModuleList(self._modules())
        return [*algorithm.exchanged(), *algorithm.model.buffers(), *registered.parameters()]

    def _modules(self) -> list[nn.Module]:
        return [thing for thing in self._run.registered if isinstance(thing, nn.Module)]

    def _write(self) -> bool:
        """Return whether the folder now holds this state, or one that has seen more training."""
        batches, step = self._run.progress.batches, self._run.step
        path = self._folder / f"checkpoint-{batches:012d}.pt"
        partial = path.with_name(f".{path.name}.{uuid.uuid4().hex}")
        if not survey(self._trained_tensors()).is_as_finite_as(self._at_start):
            log.warning("step %d is not saved: the model is not finite", step)
            return False
        try:
            if (newest := max(self._files(NAME).values(), default=-1)) >= batches:
                if newest > batches:
                    log.warning("step %d is not saved: a checkpoint in %s has seen more training", step, self._folder)
                return True
            state = self._run.checkpoint()
            torch.save({"step": step, "model": state["optimizer"][DECENTRALIZED]["model"]} | state, partial)
            torch.load(partial, map_location="cpu", weights_only=True, mmap=True)  # not only after the crash
            sync(partial)
            partial.rename(path)
            sync(self._folder)
            for older, count in (self._files(NAME) | self._files(PARTIAL)).items():
                if count < batches or older.name.startswith(f".{path.name}"):
                    older.unlink(missing_ok=True)
        except UNREADABLE as error:  # a full disk must not end a run that can be saved later
            with suppress(OSError):
                partial.unlink()
            log.warning("step %d is not saved in %s: %s", step, self._folder, error)
            return path.exists()
        self._run.note_checkpoint(path)
        return True

    def _read(self) -> Any:
        """Return the checkpoint with the most training, if that is more than this learner's."""
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            tempfile.TemporaryFile(dir=self._folder).close()
        except OSError as error:
            raise MachineError(f"checkpoints cannot be written to {self._folder}: {error}") from None
        while files := {count: path for path, count in self._files(NAME).items() if count > self._run.progress.batches}:
            path = files[max(files)]
            try:
                return torch.load(path, map_location="cpu", weights_only=True)
            except UNREADABLE as error:
                if path.exists() or path.is_symlink():  # else a newer one has just replaced it
                    raise DataError(f"{path} cannot be loaded. Delete it to train without it: {error}") from None
        return None

    def _files(self, pattern: re.Pattern[str]) -> dict[Path, int]:
        return {path: int(match[1]) for path in self._folder.iterdir() if (match := pattern.fullmatch(path.name))}


def _not_entered(_last: int, _step: int) -> None:
    raise RuntimeError("nothing would be saved: put the training loop inside `with optimizer.checkpointing(...):`")
