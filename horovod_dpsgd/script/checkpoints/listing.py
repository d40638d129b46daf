"""Name the files of `checkpointing()`, and tell what each says of itself without reading its tensors."""

import os
import pickle
import re
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from horovod_dpsgd import upgrade
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.script.checkpoints import local_files
from horovod_dpsgd.system.checkpoint_choice import Held
from horovod_dpsgd.system.checkpoint_files import damage, peek

NAME = re.compile(r"checkpoint-(?P<count>\d+)\.pt")
MALFORMED = (RuntimeError, EOFError, pickle.UnpicklingError)
UNREADABLE = (OSError, *MALFORMED)  # what torch.load raises

# Keys that only some checkpoints have
TEMPORARY = "temporary"  # the default clock has asked for it: see `retention`
STOPPED_EARLY = "stopped_early"  # the script has left its `epochs()` or `intervals()` before their end
PERMANENT = "permanent"  # the script has ended with it, and may have stopped early


class Label(NamedTuple):
    """What a file says of itself. The defaults stand for one that is damaged.

    Attributes:
        job: See `CheckpointFolder`.
        run, rewinds: See `Held`.
    """

    step: int = 0
    job: str | None = None
    run: str = ""
    rewinds: tuple[int, ...] = ()
    is_temporary: bool = False
    is_permanent: bool = False
    is_of_fixed_group: bool = False

    @classmethod
    def of(cls, state: dict[str, Any], origin: str) -> Label:
        """Return the label of a file's contents. Raises DataError if their format is newer."""
        state = upgrade.checkpoint(state, origin)
        progress = state["optimizer"].get(upgrade.DECENTRALIZED, {}).get("progress", {})
        return cls(
            step=state.get("step", 0),
            job=state["job"],
            run=str(progress.get("run", "")),
            rewinds=tuple(progress.get("rewinds", ())),
            is_temporary=TEMPORARY in state,
            is_permanent=PERMANENT in state or STOPPED_EARLY in state,
            is_of_fixed_group=upgrade.OF_FIXED_GROUP in state,
        )


class Labels:
    """The labels of a folder's files. Each is read once, since with `keep=0` there may be thousands."""

    def __init__(self) -> None:
        self._known: dict[Path, Label] = {}

    def __getitem__(self, path: Path) -> Label:
        try:
            if path not in self._known:
                self._read(path)
        except UNREADABLE:  # it has just been deleted
            return Label()
        return self._known.get(path, Label())

    def note(self, path: Path, state: dict[str, Any]) -> None:
        self._known[path] = Label.of(state, str(path))

    def forget(self, paths: Iterable[Path]) -> None:
        for path in paths:
            self._known.pop(path, None)

    def _read(self, path: Path) -> str | None:
        """Return what is wrong with a file, or else note its label."""
        problem = damage(path, with_tensors=False)
        if not problem:
            self.note(path, peek(path))
        return problem

    def list_anew(self, files: dict[Path, int], disk: int) -> tuple[list[Held], dict[str, str]]:
        """Return the checkpoints for `checkpoint_choice`, and by name what is wrong with the damaged ones.

        Raises DataError for a file of a newer format, even an outdated one, which a save would delete.

        Args:
            files: Their batch counts, the newest last.
        """
        self._known.clear()
        problems = {}
        for path in files:
            try:
                problem = self._read(path)
            except (FileNotFoundError, PermissionError, *MALFORMED) as error:
                if files[path] == max(files.values()) and os.path.lexists(path):
                    raise unreadable(path, error) from None
                continue
            except OSError as error:
                raise unreadable(path, error) from None
            if problem:
                problems[path.name] = problem

        # The parts of an elastic job may have begun without each other. Its newest name counts
        run_of_job = {label.job: label.run for label in self._known.values() if label.run}
        held = []
        for path, batches in files.items():
            listed = Held(disk, path, step=0, age=(batches, is_mean(path)))  # a mean replaces the local files
            if path.name in problems:
                held.append(replace(listed, is_intact=False))
            elif path in self._known:
                label = self._known[path]
                run = label.run and run_of_job[label.job]
                held.append(replace(listed, step=label.step, run=run, save=label.job, rewinds=label.rewinds))
        return held, problems


def is_mean(path: Path) -> bool:
    return not local_files.NAME.fullmatch(path.name)


def unreadable(path: Path, error: Exception) -> DataError:
    """Return the error for a file that is not damaged, but cannot be loaded."""
    if isinstance(error, OSError):
        return DataError(f"{path.parent} cannot be read. Check the disk, and try again: {error}")
    return DataError(f"{path} cannot be loaded. Delete it to train without it: {error}")
