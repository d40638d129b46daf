"""The files of `checkpointing()`: the newest checkpoint, and earlier ones in case the newest is damaged.

A file's name holds the number of batches trained on (`Progress.batches`). The highest count is loaded, and a writer
deletes only lower ones. So no lock is needed, and a writer that was suspended or cut off can do no harm.

A checkpoint is either one file with the mean, or `local_files`, which the next mean replaces.

A checkpoint is never replaced by weights that are not finite or have been trained less. Writing needs an atomic rename,
which Mountpoint for S3 offers only on S3 Express.
"""

import logging
import os
import re
import shutil
import socket
import uuid
from collections.abc import Collection, Sequence
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import Any

import torch

from horovod_dpsgd.errors import DataError, MachineError
from horovod_dpsgd.script.checkpoints import local_files
from horovod_dpsgd.script.checkpoints.listing import NAME, TEMPORARY, UNREADABLE, Label, Labels, is_mean, unreadable
from horovod_dpsgd.system import retention
from horovod_dpsgd.system.checkpoint_choice import Chosen, Held, NoneIntact, choose_checked
from horovod_dpsgd.system.checkpoint_files import CheckpointError, damage, write_state

log = logging.getLogger(__name__)

PARTIAL = re.compile(r"\.(checkpoint|learner-\d+)-(?P<count>\d+)\.pt\.\w+")
CLAIM = re.compile(r"\.claim-(?P<count>\d+)")
PROBE = ".probe-"  # begins the name of the folder in which `prove` works


class _Replaced(DataError):
    """Another learner has deleted a file since it was listed, so there is a newer one."""


class CheckpointFolder:
    """Finds, writes and deletes the checkpoints in one folder, which other learners may or may not share.

    Args:
        job: A name that is saved in each file, and that only the learners of this job have.
        learner: This learner's number.
        min_learners: See `local_files.to_resume_from`.
        keep: How many means stay, or local files of each learner (0: all).

    Attributes:
        loaded: The files that `read` has last loaded.
        problems: By name, what is wrong with each file that was found to be damaged.
        chosen: What `load` has chosen.
        outdated: Permanent checkpoints that `keep` may delete all the same.
    """

    def __init__(self, path: Path, job: str, learner: int = 0, min_learners: int = 1, keep: int = 2) -> None:
        self.path = path
        self.loaded: list[Path] = []
        self.problems: dict[str, str] = {}
        self.chosen: Chosen | None = None
        self.outdated: Collection[Path] = ()
        self._job = job
        self._learner = learner
        self._min_learners = min_learners
        self._keep = keep
        self._at_start: set[Path] = set()
        self._held: list[Held] = []
        self._labels = Labels()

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

    def listed(self, disk: int = 0) -> list[Held]:
        """Return the checkpoints in the folder, which `read` may still find to be damaged. Raises DataError."""
        files = self._files(local_files.NAME, NAME)
        self._at_start = set(files)
        self._held, self.problems = self._labels.list_anew(files, disk)
        return self._held

    def load(self, batches: int, step: int | None = None) -> Any:
        """Return the checkpoint that this folder alone would resume from, unless it has at most `batches`.

        Args:
            step: The step to go back to. An empty folder ignores it, since another learner has the run.
        """
        state = None

        def read(chosen: Chosen) -> list[Held]:
            nonlocal state
            state = self.read(chosen, held) if is_wanted(chosen, batches, step) else None
            return [each for each in held if each.path.name in self.problems]

        while True:
            held = self.listed()
            self.chosen = None
            try:
                self.chosen = choose_checked(held, [socket.gethostname()], read, step if held else None)
            except _Replaced:
                continue
            except NoneIntact:
                if not batches:
                    raise NoneIntact(self.why_none_is_intact()) from None
            self.rename_damaged(self.chosen)
            return state

    def read(self, chosen: Chosen, held: list[Held]) -> Any:
        """Return this learner's state from a checkpoint. If files are damaged, add them to `problems` and return None.

        Args:
            held: What some rank has `listed` in this folder. It includes a part of the choice.
        """
        newest = next(self.path / each.path.name for each in held if each in chosen.parts)
        names = {each.path.name for each in held if each not in chosen.abandoned} - self.problems.keys()
        usable = [self.path / name for name in names]
        try:
            files = [newest] if is_mean(newest) else self._local_files(newest, usable)
            problems = {path.name: damage(path) for path in files}
            self.problems |= {name: problem for name, problem in problems.items() if problem}
            if any(problems.values()):
                return None
            self.loaded = files
            return _read(files)
        except UNREADABLE as error:
            if all(map(os.path.lexists, usable)):
                raise unreadable(newest, error) from None
            raise _Replaced(f"checkpoints were deleted from {self.path} while they were being read") from None

    def _local_files(self, newest: Path, usable: list[Path]) -> list[Path]:
        """Return the local files whose mean this learner resumes from."""
        by_learner = local_files.newest_by_learner(usable)
        files = local_files.saved_with(newest, by_learner.values())
        if self._labels[newest].is_of_fixed_group:
            # It saves at one step. Other files are left from a time when other learners had this disk
            saves = {path: (self._labels[path].job, self._labels[path].step) for path in files}
            files = [path for path in files if saves[path] == saves[newest]]
        return local_files.to_resume_from(files, by_learner.get(self._learner), self._min_learners)

    def why_none_is_intact(self) -> str:
        damaged = "; ".join(map(self._describe_damage, self.problems))
        return damaged and f"{damaged}. No checkpoint is intact: start over in another folder"

    def _describe_damage(self, name: str) -> str:
        return f"{self.path / name} cannot be loaded, because it is damaged ({self.problems[name]})"

    def rename_damaged(self, chosen: Chosen | None) -> None:
        """Rename the damaged files that the run resumes without, or they would keep it from saving."""
        least = chosen.first.age[0] if chosen else 0
        for path in [each.path for each in self._held if each.path.name in self.problems and each.age[0] >= least]:
            log.warning(
                "%s. It is renamed to *.damaged, and the run resumes without it", self._describe_damage(path.name)
            )
            try:
                with suppress(FileNotFoundError):  # another learner has renamed it
                    path.rename(f"{path}.damaged")
            except OSError as error:
                raise DataError(f"{path} is damaged, and cannot be renamed: {error.strerror}") from None
            self._forget([path])

    def set_aside_abandoned(self, chosen: Chosen) -> None:
        """Move this folder's checkpoints from which the user has gone back. Raises MachineError."""
        abandoned = {(each.disk, each.path) for each in chosen.abandoned}
        own = [each.path for each in self._held if (each.disk, each.path) in abandoned]
        try:
            if own:
                self._set_aside(own, f"the run has gone back to step {chosen.rewinds[-1]}")
        except OSError as error:
            raise MachineError(f"cannot move the later checkpoints in {self.path}: {error.strerror}") from None

    def _set_aside_other_runs(self, state: dict[str, Any]) -> None:
        """Keep the folder's run from being deleted, if another has taken its place before that had any checkpoint."""
        run = Label.of(state, str(self.path)).run
        others = [each.path for each in self._held if each.run not in ("", run)]
        if run and others:
            self._set_aside(others, "they are of another run than the one that saves there now")

    def _set_aside(self, paths: Sequence[Path], reason: str) -> None:
        retention.set_aside(paths, reason)
        self._forget(paths)

    def _forget(self, paths: Sequence[Path]) -> None:
        """Call it for files that have been moved, since new ones may get their names."""
        self._held = [each for each in self._held if each.path not in paths]
        self._at_start -= set(paths)
        self._labels.forget(paths)

    def read_again(self, names: list[str]) -> Any:
        """Return what another rank has `loaded` from this folder, and has thereby checked; None if that fails."""
        try:
            return _read([self.path / name for name in names])
        except UNREADABLE as error:  # a network file system may not show them yet
            log.debug("%s will be received from another rank: %s", names, error)
            return None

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
            self._set_aside_other_runs(state)
            path = self._save_mean(state, batches)
        finally:
            self._delete(CLAIM, batches)
        if self._keep and TEMPORARY not in state:
            self._delete(local_files.NAME, batches)
        return path

    def save_local(self, state: dict[str, Any], batches: int) -> Path:
        """Write this learner's own state, and return its file. Raises CheckpointError or OSError."""
        self._set_aside_other_runs(state)
        files = self._files(local_files.NAME)
        prefix = f"learner-{self._learner}-"
        foreign = [path for path in files if self._is_of_another_run(path)]
        if foreign:
            raise CheckpointError(f"another run has saved {foreign[0]} meanwhile: give each run a folder of its own")
        older = [path for path, count in files.items() if count < batches and path.name.startswith(prefix)]
        for path in self.path.glob(f".{prefix}*"):
            retention.delete(path)
        requested = [path for path in older if not self._labels[path].is_temporary]
        if 0 < self._keep <= len(requested):  # what is older still was left by learners that have gone
            self._delete(local_files.NAME, files[requested[-self._keep]] - 1)
        return self._write(self.path / local_files.file_name(self._learner, batches), state, older)

    def _write(self, path: Path, state: dict[str, Any], older: list[Path]) -> Path:
        """Write a file, and delete those of the `older` ones that are not kept. The newest of these is the last."""
        deletable = [old for old in older if not self._labels[old].is_permanent or old in self.outdated]
        are_temporary = {old: self._labels[old].is_temporary for old in reversed(deletable)}
        surplus = retention.surplus(are_temporary, self._keep, TEMPORARY in state)
        for old in set(surplus) - set(older[-1:]):  # first, so that the disk needs no room for one more
            retention.delete(old)
        state = state | {"job": self._job}
        write_state(path, state, must_load=True)
        self._labels.note(path, state)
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
        return path not in self._at_start and self._labels[path].job not in (None, self._job)

    def _files(self, *patterns: re.Pattern[str]) -> dict[Path, int]:
        """Return the matching files with their batch counts: the oldest first, and equal ones by their pattern."""
        pairs = product(patterns, sorted(self.path.glob("*")))
        counts = {path: int(match["count"]) for pattern, path in pairs if (match := pattern.fullmatch(path.name))}
        return dict(sorted(counts.items(), key=lambda item: item[1]))


def is_wanted(chosen: Chosen, batches: int, step: int | None) -> bool:
    """Return whether to load the choice, if the script has a state with this batch count already."""
    return chosen.first.age[0] > batches or chosen.first.step == step


def _read(paths: list[Path]) -> Any:
    if local_files.NAME.fullmatch(paths[0].name):
        return local_files.load_mean(paths)
    return torch.load(paths[0], map_location="cpu", weights_only=True)
