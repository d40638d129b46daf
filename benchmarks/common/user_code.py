"""Load a function or class that the user names as FILE.py:NAME."""

import os
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import torch

from benchmarks.common import import_rule
from benchmarks.common.user_files import UserFiles
from benchmarks.common.user_imports import Placement, Way
from horovod_dpsgd.errors import RecipeError, UserError
from horovod_dpsgd.training.startup import random_state
from horovod_dpsgd.training.startup.task_checks import warn_once


class Imported(NamedTuple):
    """A user's file that this process has executed.

    Attributes:
        earlier_modules: Those that were loaded before it.
        remaining: The placements that have not been tried.
    """

    module: ModuleType
    placement: Placement
    files: UserFiles
    earlier_modules: frozenset[str]
    remaining: import_rule.Choice


_imported: dict[Path, Imported] = {}


class UserCode:
    """The `name` in a `file`.

    Args:
        option: Where the user has given FILE.py:NAME, for messages.
        stored_way: How the run of the weights has imported the file. By default `import_rule` decides.
    """

    def __init__(self, place: str, option: str, stored_way: Way | None = None) -> None:
        file, _, self.name = place.rpartition(":")
        self.file = Path(os.path.abspath(os.path.expanduser(file)))
        self._title = f"{option} {place}"
        self._stored_way = stored_way

    def imported(self) -> Imported:
        """Execute the file, once in each process. Raises RecipeError."""
        if not self.file.is_file():
            raise self.error("FILE.py:NAME is expected, with an existing file")
        with self.explaining("the file cannot be imported"):
            if self.file not in _imported:
                _imported[self.file] = _import(import_rule.choose(self.file, self._stored_way))
        return _imported[self.file]

    def import_otherwise(self) -> None:
        """Execute the file again, with its remaining placement. Raises RecipeError."""
        imported = _imported.pop(self.file)
        imported.placement.withdraw(imported.earlier_modules)
        with self.explaining("the file cannot be imported"):
            _imported[self.file] = _import(imported.remaining)

    def load(self) -> Callable[..., Any]:
        """Return the function or class. Raises RecipeError."""
        module = self.imported().module
        found = getattr(module, self.name, None)
        if not callable(found):
            own = [name for name, value in vars(module).items() if getattr(value, "__module__", "") == module.__name__]
            raise self.error(f"the file does not define this function or class (it has {', '.join(own) or 'none'})")
        return found

    def error(self, problem: str) -> RecipeError:
        return RecipeError(f"{self._title}: {problem}")

    @contextmanager
    def explaining(self, problem: str) -> Iterator[None]:
        """Turn an exception of the user's code into one line, which says where in the file it was raised."""
        try:
            yield
        except UserError, torch.cuda.OutOfMemoryError:
            raise
        except Exception as error:
            frames = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.filename == str(self.file)]
            where = f" in line {frames[-1].lineno}" if frames else ""
            reason = str(error).strip().partition("\n")[0]
            raise self.error(f"{problem} ({type(error).__name__}{where}: {reason})") from error


def _import(choice: import_rule.Choice) -> Imported:
    """Execute the first placement that works. If none does, raise the error of the one that the rule has chosen."""
    errors = []
    earlier_modules = frozenset(sys.modules)
    rewind = random_state.remember()
    for tried, placement in enumerate(choice.placements, start=1):
        files = UserFiles(placement)
        try:
            with files.watching():
                module = placement.execute()
        except (Exception, SystemExit) as error:  # not only ImportError: a wrong module of the right name can cause any
            rewind()
            errors.append(error)
            continue
        cause = f", after {errors[0]!r}" if errors else ""
        for difference in choice.differences:
            warn_once(f"{placement.file} may give two networks: {difference}. It runs {placement.way.words}{cause}")
        remaining = choice._replace(placements=choice.placements[tried:])
        return Imported(module, placement, files, earlier_modules, remaining)
    raise errors[0]
