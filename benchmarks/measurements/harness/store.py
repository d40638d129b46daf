"""Store and read the results of measurements, in files with one line of JSON for each."""

import json
import platform
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from filelock import FileLock

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.system import machine, text_files
from horovod_dpsgd.terminal import installed
from horovod_dpsgd.training.storage.run_log import git_revision

Row = dict[str, Any]


class ResultStore:
    """A file from which an interrupted measurement resumes. Several processes may read and append at once.

    Args:
        packages: The packages whose versions are recorded.
        defaults: Values for the keys that older lines lack.
    """

    def __init__(self, path: Path, packages: Sequence[str] = ("torch",), defaults: Row | None = None) -> None:
        self._path = path
        self._lock_file = path.with_name(f".{path.name}.lock")
        self._defaults = defaults or {}
        versions = {"python": platform.python_version()} | {name: installed.version(name) for name in packages}
        # Noted now, since the clone may change during a long measurement
        self.provenance = {"commit": git_revision(), "versions": versions, "machine": machine.in_words()}
        path.parent.mkdir(parents=True, exist_ok=True)

    def find(self, settings: Mapping[str, Any]) -> list[Row]:
        """Return the results that have all these settings, oldest first. Raises UserError if the file is damaged."""
        if not self._path.exists():
            return []
        with FileLock(self._lock_file):
            results = [self._defaults | line for line in read(self._path)]
        wanted = json.loads(json.dumps(settings))  # as they are stored, with lists for tuples
        return [result for result in results if wanted.items() <= result.items()]

    def append(self, result: Row) -> Row:
        """Store a run's settings and figures with their `provenance`, and return that line."""
        line = result | self.provenance
        with FileLock(self._lock_file), self._path.open("a") as file:
            file.write(json.dumps(line) + "\n")
        return line


def read(path: Path) -> list[Row]:
    """Return the lines of a file; none if it does not exist. Raises UserError unless each is a JSON object."""
    try:
        lines = [json.loads(line) for line in text_files.lines(path) if line.strip()] if path.exists() else []
    except json.JSONDecodeError as error:
        raise UserError(f"{path} is damaged: {error}") from error
    if not all(isinstance(line, dict) for line in lines):
        raise UserError(f"{path} holds no measurements")
    return lines
