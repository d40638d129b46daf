"""Start the runs that `headroom` needs, one after the other."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.system.files import write_json
from horovod_dpsgd.system.launching import environment
from horovod_dpsgd.system.processes import end_with_parent

TAKE_SCRIPTS = ("torchrun", "accelerate", "python", "deepspeed")  # launchers that start Python themselves
LOG_LINES = 15


@dataclass(frozen=True)
class Request:
    """The arguments of the command line.

    launcher: the words before the script, or before `python`. steps: of a run (None: as many as fit the training).
    """

    script: str
    arguments: tuple[str, ...]
    launcher: str
    output: Path
    over: str = "lr"
    steps: int | None = None
    seeds: int = 3
    factor: float = 2.0
    rungs: int = 6

    def started(self) -> list[str]:
        """Return the words that start the script on all learners."""
        words = shlex.split(self.launcher)
        starts_python = any(Path(word).name.startswith(TAKE_SCRIPTS) for word in words)
        return [*words, *([] if starts_python else [sys.executable]), self.script]


def run(command: list[str], log: Path, wishes: Mapping[str, str] | None = None) -> int:
    """Run a command until it ends; return its status. wishes: environment variables for it."""
    with log.open("w") as said:
        try:
            job = subprocess.Popen(
                command, env=environment() | dict(wishes or {}), stdin=subprocess.DEVNULL, stdout=said, stderr=said,
                preexec_fn=end_with_parent,
            )  # fmt: skip
        except OSError as error:
            raise UserError(f"{command[0]} cannot be started: {error.strerror}") from error
        return job.wait()


def fail(status: int, log: Path) -> None:
    """Print the end of a failed run's output, and raise UserError."""
    print(*log.read_text(errors="replace").splitlines()[-LOG_LINES:], sep="\n", file=sys.stderr, flush=True)
    raise UserError(f"a run ended with status {status}; above is the end of {log}")


def claim(output: Path, request: Mapping[str, Any]) -> None:
    """Write what is asked to the output folder. Raises UserError if the runs in it were made for something else."""
    file = output / "request.json"
    before = json.loads(file.read_text()) if file.exists() else request
    for key, value in request.items():
        if before.get(key) != value:
            raise UserError(f"{output} has runs with {key} {before.get(key)!r}: give another --output")
    try:
        output.mkdir(parents=True, exist_ok=True)
        write_json(file, dict(request))
    except OSError as error:
        raise UserError(f"cannot write to {output}: {error.strerror}") from error


def say(line: str) -> None:
    print(line, flush=True)
