"""The files of `checkpointing()`: the newest checkpoint, and earlier ones in case the newest is damaged.

A file's name holds the number of batches trained on (`Progress.batches`). The highest count is loaded, and a writer
deletes only lower ones. So no lock is needed, and a writer that was suspended or cut off can do no harm.

A checkpoint is either one file with the mean, or `local_files`, which the next mean replaces.

A checkpoint is never replaced by weights that are not finite or have been trained less. Writing needs an atomic rename,
which Mountpoint for S3 offers only on S3 Express.
"""

import logging
import os
import pickle
import re
import shutil
import uuid
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from itertools import product
from pathlib import Path
from typing import Any

import torch

from horovod_dpsgd import upgrade
from horovod_dpsgd.errors import DataError, MachineError
from horovod_dpsgd.script.checkpoints import local_files
from horovod_dpsgd.system import retention, witness
from horovod_dpsgd.system.checkpoint_files import CheckpointError, damage, peek, write_state

log = logging.getLogger(__name__)

NAME = re.compile(r"checkpoint-(?P<count>\d+)\.pt")
PARTIAL = re.compile(r"\.(checkpoint|learner-\d+)-(?P<count>\d+)\.pt\.\w+")
CLAIM = re.compile(r"\.claim-(?P<count>\d+)")
PROBE = ".probe-"  # begins the name of the folder in which `prove` works
TEMPORARY = "temporary"  # a key that only the checkpoints of the default clock have: see `retention`
MALFORMED = (RuntimeError, EOFError, pickle.UnpicklingError)
UNREADABLE = (OSError, *MALFORMED)  # what torch.load raises
DISK_ERROR = "{} cannot be read. Check the disk, and try again: {}"


class NoneIntact(DataError):
    """A folder has checkpoints, but all are damaged."""


class CheckpointFolder:
    """Finds, writes and deletes the checkpoints in one folder, which other learners may or may not share.

    Args:
        job: A name that is saved in each file, and that only the learners of this job have.
        learner: This learner's number.
        min_learners: See `local_files.to_resume_from`.
        keep: How many means stay, or local files of each learner (0: all).

    Attributes:
        loaded: The files that `load` has last read.
    """

    def __init__(self, path: Path, job: str, learner: int = 0, min_learners: int = 1, keep: int = 2) -> None:
        self.path = path
        self.loaded: list[Path] = []
        self._job = job
        self._learner = learner
        self._min_learners = min_learners
        self._keep = keep
        self._at_start: set[Path] = set()
        self._is_temporary = cache(_is_temporary)  # with keep=0 there may be thousands of files

    def prove(self) -> None:
        """Create the folder, and save, find and delete a tiny checkpoint. Raises MachineError if that fails."""
        self._at_start = set(self._files(local_files.NAME, NAME))
        probe = CheckpointFolder(self.path / f"{PROBE}{uuid.uuid4().hex}", self._job)  # which no search enters
        try:
            probe.path.mkdir(parents=True)
            try:
                probe.save({"step": 1, "model": {"weight": torch.zeros(1, device="cpu")}}, 1)
                is_found = probe.load(0) is not None
            finally:
                probe._mean_file(1).unlink(missing_ok=True)  # by name, since a listing may lack it
                shutil.rmtree(probe.path)
        except (OSError, CheckpointError, DataError) as error:
            reason = getattr(error.__cause__ or error, "strerror", None) or error  # if possible, the same on all ranks
            raise MachineError(f"checkpoints cannot be written to {self.path} and renamed there: {reason}") from None
        if not is_found:
            raise MachineError(f"a new checkpoint is not listed in {self.path}: mount it without a cache of listings")

    def load(self, batches: int, may_skip_all: bool = False) -> Any:
        """Return the newest intact checkpoint, or None if none has a batch count above `batches`.

        Args:
            may_skip_all: Whether the run has a state from elsewhere. Otherwise one must be intact, if there are any.
        """
        self._check_formats()
        damaged: dict[Path, str] = {}
        state = None
        while state is None:
            files = self._files(local_files.NAME, NAME)
            self._at_start = set(files)
            newer = [path for path, count in files.items() if count > batches and path not in damaged]
            if not newer:
                break
            own = local_files.newest_by_learner(newer) if local_files.NAME.fullmatch(newer[-1].name) else {}
            candidates = {newer[-1], *own.values()}
            try:
                # The others' files tell which belong together. Only those that are loaded are read whole
                problems = _problems(candidates, with_tensors=False)
                if not problems:
                    chosen = self._choose(newer[-1], own)
                    problems = _problems(chosen)
                    if not problems:
                        state = _read(chosen)
                        self.loaded = chosen
                damaged |= problems
            except UNREADABLE as error:
                if all(map(os.path.lexists, candidates)):  # else a newer one has just replaced it
                    if isinstance(error, OSError):
                        raise DataError(DISK_ERROR.format(self.path, error)) from None
                    raise DataError(f"{newer[-1]} cannot be loaded. Delete it to train without it: {error}") from None
        if damaged and state is None and not (batches or may_skip_all):
            problem = "; ".join(damaged.values())
            raise NoneIntact(f"{problem}. No checkpoint is intact: delete them to start from step 0")
        for path, problem in damaged.items():
            log.warning("%s. It is renamed to *.damaged, and the run resumes without it", problem)
            try:
                with suppress(FileNotFoundError):  # another learner has renamed it
                    path.rename(f"{path}.damaged")
            except OSError as error:
                raise DataError(f"{path} is damaged, and cannot be renamed: {error.strerror}") from None
        return state

    def _choose(self, newest: Path, by_learner: dict[int, Path]) -> list[Path]:
        """Return the files that this learner loads.

        Args:
            by_learner: The local checkpoints, unless `newest` is a mean.
        """
        if not by_learner:
            return [newest]
        files = local_files.saved_with(newest, by_learner.values())
        if not local_files.decentralized_part(peek(newest))["progress"].get("run"):
            # A fixed group saves at one step. Other files are left from a time when other learners had this disk
            files = [path for path in files if _save_of(path) == _save_of(newest)]
        return local_files.to_resume_from(files, by_learner.get(self._learner), self._min_learners)

    def read_again(self, names: list[str]) -> Any:
        """Return what another rank has `loaded` from this folder, and has thereby checked; None if that fails."""
        try:
            return _read([self.path / name for name in names])
        except UNREADABLE as error:  # a network file system may not show them yet
            log.debug("%s will be received from another rank: %s", names, error)
            return None

    def note_saved(self, batches: int) -> None:
        """Remember a save beyond its file, for `was_deleted`."""
        witness.note_saved(self.path, self._job, batches)

    def was_deleted(self, job: str | None, batches: int) -> bool:
        """Return whether a checkpoint that this folder lacks was saved here, and has not been put aside as damaged."""
        return batches <= witness.last_saved(self.path, job or "") and not any(self.path.glob("*.damaged"))

    def discard_after(self, batches: int) -> None:
        """Rename the checkpoints with a greater count, so that no start finds them. Raises OSError."""
        for path, count in self._files(local_files.NAME, NAME).items():
            if count > batches:
                path.rename(f"{path}.discarded")

    def _mean_file(self, batches: int) -> Path:
        return self.path / f"checkpoint-{batches:012d}.pt"

    def claim(self, batches: int) -> bool:
        """Return True on one of the learners that share this folder, unless it holds this mean. Raises OSError."""
        if self.has_checkpoint(batches):
            return False
        try:
            (self.path / f".claim-{batches}").touch(exist_ok=False)
        except FileExistsError:
            return False
        return True

    def save(self, state: dict[str, Any], batches: int) -> Path | None:
        """Write a mean. Returns its file, or None if this job has one as recent. Raises CheckpointError or OSError."""
        try:
            path = self._save_mean(state, batches)
        finally:
            self._delete(CLAIM, batches)
        if self._keep and TEMPORARY not in state:
            self._delete(local_files.NAME, batches)
        return path

    def save_local(self, state: dict[str, Any], batches: int) -> Path:
        """Write this learner's own state, and return its file. Raises CheckpointError or OSError."""
        files = self._files(local_files.NAME)
        prefix = f"learner-{self._learner}-"
        foreign = [path for path in files if self._is_of_another_run(path)]
        if foreign:
            raise CheckpointError(f"another run has saved {foreign[0]} meanwhile: give each run a folder of its own")
        older = [path for path, count in files.items() if count < batches and path.name.startswith(prefix)]
        for path in self.path.glob(f".{prefix}*"):
            retention.delete(path)
        requested = [path for path in older if not self._is_temporary(path)]
        if 0 < self._keep <= len(requested):  # what is older still was left by learners that have gone
            self._delete(local_files.NAME, files[requested[-self._keep]] - 1)
        return self._write(self.path / local_files.file_name(self._learner, batches), state, older)

    def _write(self, path: Path, state: dict[str, Any], older: list[Path]) -> Path:
        """Write a file, and delete those of the `older` ones that are not kept. The newest of these is the last."""
        are_temporary = {old: self._is_temporary(old) for old in reversed(older)}
        surplus = retention.surplus(are_temporary, self._keep, TEMPORARY in state)
        for old in set(surplus) - set(older[-1:]):  # first, so that the disk needs no room for one more
            retention.delete(old)
        write_state(path, state | {"job": self._job}, must_load=True)
        for old in set(surplus) & set(older[-1:]):
            retention.delete(old)
        return path

    def _delete(self, pattern: re.Pattern[str], up_to: int) -> None:
        for path, count in self._files(pattern).items():
            if count <= up_to and (pattern is CLAIM or not self._is_of_another_run(path)):
                retention.delete(path)

    def _save_mean(self, state: dict[str, Any], batches: int) -> Path | None:
        files = self._files(NAME)
        for path in [path for path in files if self._is_of_another_run(path)]:
            problem = f"another run has saved {path} meanwhile: give each run a folder of its own"
            if files.pop(path) >= batches:
                raise CheckpointError(problem)
            log.warning(problem)
        newest = max(files.values(), default=-1)
        if newest >= batches:
            if newest > batches:
                log.warning("step %d is not saved: a checkpoint in %s has seen more training", state["step"], self.path)
            return None
        for abandoned in [path for path, count in self._files(PARTIAL).items() if count <= batches]:
            retention.delete(abandoned)
        return self._write(self._mean_file(batches), state, list(files))

    def has_checkpoint(self, batches: int) -> bool:
        """Return whether there is a mean with a batch count of at least `batches`."""
        return any(count >= batches for count in self._files(NAME).values())

    def _is_of_another_run(self, path: Path) -> bool:
        try:
            return path not in self._at_start and peek(path).get("job") != self._job
        except UNREADABLE:  # it has just been deleted, or it is damaged
            return False

    def _check_formats(self) -> None:
        """Raise DataError for a file of a newer format, even an outdated one, which a save would delete."""
        for path in self._files(local_files.NAME, NAME):
            try:
                # `load` reports what is wrong with a file itself, if it needs that one
                with suppress(FileNotFoundError, PermissionError, *MALFORMED):
                    if not damage(path, with_tensors=False):
                        upgrade.optimizer_state(peek(path).get("optimizer", {}), str(path))
            except OSError as error:
                raise DataError(DISK_ERROR.format(self.path, error)) from None

    def _files(self, *patterns: re.Pattern[str]) -> dict[Path, int]:
        """Return the matching files with their batch counts: the oldest first, and equal ones by their pattern."""
        pairs = product(patterns, sorted(self.path.glob("*")))
        counts = {path: int(match["count"]) for pattern, path in pairs if (match := pattern.fullmatch(path.name))}
        return dict(sorted(counts.items(), key=lambda item: item[1]))


def _is_temporary(path: Path) -> bool:
    try:
        return not damage(path, with_tensors=False) and TEMPORARY in peek(path)
    except UNREADABLE:  # it has just been deleted
        return False


def _problems(paths: Iterable[Path], with_tensors: bool = True) -> dict[Path, str]:
    found = {path: damage(path, with_tensors) for path in paths}
    return {path: f"{path} cannot be loaded, because it is damaged ({why})" for path, why in found.items() if why}


def _save_of(path: Path) -> tuple[str | None, int]:
    state = peek(path)
    return state.get("job"), state["step"]


def _read(paths: list[Path]) -> Any:
    if local_files.NAME.fullmatch(paths[0].name):
        return local_files.load_mean(paths)
    return torch.load(paths[0], map_location="cpu", weights_only=True)
