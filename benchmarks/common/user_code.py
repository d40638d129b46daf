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

from benchmarks.common.user_files import UserFiles
from benchmarks.common.user_imports import Placement
from horovod_dpsgd.errors import RecipeError, UserError
from horovod_dpsgd.training.startup import random_state


class Imported(NamedTuple):
    """A user's file that this process has executed."""

    module: ModuleType
    placement: Placement
    files: UserFiles
    earlier_modules: frozenset[str]


_imported: dict[Path, Imported] = {}


class UserCode:
    """The `name` in a `file`.

    Args:
        option: Where the user has given FILE.py:NAME, for messages.
        prefers_package: Whether to import the file from its package, even if it also works as a script.
    """

    def __init__(self, place: str, option: str, prefers_package: bool = False) -> None:
        file, _, self.name = place.rpartition(":")
        self.file = Path(os.path.abspath(os.path.expanduser(file)))
        self._title = f"{option} {place}"
        self._prefers_package = prefers_package

    def imported(self) -> Imported:
        """Execute the file, once in each process. Raises RecipeError."""
        if not self.file.is_file():
            raise self.error("FILE.py:NAME is expected, with an existing file")
        with self.explaining("the file cannot be imported"):
            if self.file not in _imported:
                _imported[self.file] = _import(self.file, self._prefers_package)
        return _imported[self.file]

    def import_from_package(self) -> None:
        """Execute a plain script again, now as a part of its package if that works. Raises RecipeError."""
        imported = _imported.pop(self.file)
        imported.placement.withdraw(imported.earlier_modules)
        self._prefers_package = True
        self.imported()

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
        except (UserError, torch.cuda.OutOfMemoryError):
            raise
        except Exception as error:
            frames = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.filename == str(self.file)]
            where = f" in line {frames[-1].lineno}" if frames else ""
            reason = str(error).strip().partition("\n")[0]
            raise self.error(f"{problem} ({type(error).__name__}{where}: {reason})") from error


def _import(file: Path, prefers_package: bool) -> Imported:
    errors = []
    earlier_modules = frozenset(sys.modules)
    rewind = random_state.remember()
    for placement in Placement.candidates(file, prefers_package):
        files = UserFiles(placement)
        try:
            with files.watching():
                module = placement.execute()
            return Imported(module, placement, files, earlier_modules)
        except (Exception, SystemExit) as error:  # not only ImportError: a wrong module of the right name can cause any
            rewind()
            if not placement.lacks_package(error):
                errors.append(error)
    raise errors[0]
