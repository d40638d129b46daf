"""Load a function or class that the user names as FILE.py:NAME."""

import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any

import torch

from horovod_dpsgd.errors import RecipeError, UserError

NOT_THE_USERS = ("__main__", "benchmarks", "horovod_dpsgd")


class UserCode:
    """The `name` in a `file`.

    Args:
        option: Where the user has given FILE.py:NAME, for messages.
    """

    def __init__(self, place: str, option: str) -> None:
        file, _, self.name = place.rpartition(":")
        self.file = Path(file).expanduser().absolute()
        self._title = f"{option} {place}"

    def load(self) -> Callable[..., Any]:
        """Execute the file, once in each process, and return what it defines. Raises RecipeError."""
        if not self.file.is_file():
            raise self.error("FILE.py:NAME is expected, with an existing file")
        with self.explaining("the file cannot be imported"):
            module = _import(self.file)
        found = getattr(module, self.name, None)
        if not callable(found):
            own = [name for name, value in vars(module).items() if getattr(value, "__module__", "") == module.__name__]
            raise self.error(f"the file does not define this function or class (it has {', '.join(own) or 'none'})")
        return found

    def sources(self) -> list[Path]:
        """Return the file, and the modules and packages beside it that have been imported, relative to its folder."""
        found = {self.file}
        for name, module in list(sys.modules.items()):
            top = self.file.parent / name.partition(".")[0]
            file = Path(getattr(module, "__dict__", {}).get("__file__") or "")  # this wakes no lazy module
            if top.name not in NOT_THE_USERS and (file == top.with_suffix(".py") or file.is_relative_to(top)):
                found.add(file)
        return sorted(path.relative_to(self.file.parent) for path in found)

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


@cache
def _import(file: Path) -> ModuleType:
    sys.path.insert(0, str(file.parent))  # as if it were run as a script
    # torch.compile and the comparison of the hosts' code look for it in sys.modules. Its own name may be taken there
    name = f"horovod_dpsgd_user_{file.stem.replace('.', '_')}"
    module = sys.modules[name] = ModuleType(name)
    module.__file__ = str(file)
    exec(compile(file.read_bytes(), file, "exec"), vars(module))
    return module
