"""Start the runs that `headroom` needs, one after the other."""

import ast
import json
import re
import shlex
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import Any, NoReturn

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.headroom.judgement import Outcome
from horovod_dpsgd.system.files import write_json
from horovod_dpsgd.system.launching import environment, start
from horovod_dpsgd.terminal import progress

ALGORITHMS = ("ssgd", "dpsgd")
PYTHON_LAUNCHERS = ("torchrun", "accelerate", "python", "deepspeed")  # launchers that start Python themselves
REQUEST = "request.json"
LOG_LINES = 30
BANNER = re.compile(r"torch/distributed/elastic/multiprocessing/api\.py:\d+\]")  # begins torchrun's report of a failure


@dataclass(frozen=True)
class SearchOptions:
    """The arguments of the command line.

    Attributes:
        launcher: The command before the script, or before `python`.
        steps: The steps of each run, or None to choose them automatically.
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

    def python(self) -> list[str]:
        """Return the command that starts Python on all learners."""
        argv = shlex.split(self.launcher)
        last = takewhile(lambda word: word not in ("--no-python", "--no_python"), reversed(argv))
        return argv if any(Path(word).name.startswith(PYTHON_LAUNCHERS) for word in last) else [*argv, sys.executable]

    def is_python(self) -> bool:
        """Return whether the script is Python's, and not a shell script or another program that starts one."""
        if self.script.endswith(".py"):
            return True
        source = Path(self.script).read_bytes()
        if source.startswith(b"#!"):
            return b"python" in source.partition(b"\n")[0]
        try:
            return bool(ast.parse(source))
        except SyntaxError, ValueError:
            return False

    def argv(self) -> list[str]:
        """Return the command of a full run."""
        return [*(self.python() if self.is_python() else shlex.split(self.launcher)), self.script, *self.arguments]

    def command(self) -> str:
        return shlex.join(self.argv())


class ShortRuns(ABC):
    """Makes the short runs of one training, except those that the output folder has already."""

    has_recipe: bool
    is_speed_comparable = False
    # `prepare` sets these
    steps: int  # of a run
    seeds: list[int]
    values: dict[int, float]  # of the setting that is varied, by rung
    facts: dict[str, Any]  # for headroom.json

    def __init__(self, options: SearchOptions) -> None:
        self.options = options
        self.seconds: list[float] = []  # the durations of the runs made by this process

    @abstractmethod
    def dry_run(self) -> list[str]:
        """Return lines that show the commands."""

    @abstractmethod
    def prepare(self) -> None:
        """Read the training settings from a first run. Raises UserError if the script is not supported."""

    @abstractmethod
    def name(self, algo: str, rung: int, seed: int) -> str: ...

    @abstractmethod
    def outcome(self, algo: str, rung: int, seed: int) -> Outcome:
        """Raises UserError if the run fails for another reason than its setting."""

    @abstractmethod
    def remarks(self) -> list[str]:
        """Return paragraphs on what these runs cannot show, and on how to make sure."""

    def _start(self, name: str, command: list[str], **variables: str) -> tuple[int, Path]:
        """Make a run; return its status and its log."""
        say(f"{name} ...")
        log = self.options.output / f"{name}.log"
        began = time.monotonic()
        status = run(command, log, variables)
        self.seconds.append(time.monotonic() - began)
        return status, log

    def _claim_output(self, **more: str) -> None:
        """Write the options to the output folder. Raises UserError if the runs in it were made with other options."""
        output = self.options.output
        file = self.options.output / REQUEST
        asked = {key: getattr(self.options, key) for key in ("script", "launcher", "steps")}
        asked |= {"arguments": list(self.options.arguments), **more}
        has_runs = file.exists() and any(path != file and path.suffix != ".log" for path in output.iterdir())
        before = json.loads(file.read_text()) if has_runs else asked
        for key, value in asked.items():
            if before.get(key) != value:
                raise UserError(f"{output} has runs with {key} {before.get(key)!r}: give another --output")
        try:
            output.mkdir(parents=True, exist_ok=True)
            if not has_runs:  # the file's time tells when the search began
                write_json(file, asked)
        except OSError as error:
            raise UserError(f"cannot write to {output}: {error.strerror}") from error


def run(command: list[str], log: Path, variables: Mapping[str, str]) -> int:
    """Run a command until it ends; return its status.

    Args:
        variables: Additions to the command's environment.
    """
    with log.open("w") as output:
        env = environment() | dict(variables)
        job = start(command, env=env, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        return job.wait()
    except KeyboardInterrupt:  # its files can only be restored once it has stopped writing
        job.terminate()
        job.wait()
        raise


def last_lines(log: Path) -> str:
    """Return the end of what a script has printed; of its launcher's report if it has printed nothing."""
    lines = log.read_text(errors="replace").splitlines()
    own = list(takewhile(lambda line: not BANNER.search(line), lines))
    return "\n".join((own or lines)[-LOG_LINES:]).rstrip()


def fail(status: int, log: Path, traceback: str | None = None) -> NoReturn:
    """Print the traceback of a failed run, or else the end of its output, and raise UserError."""
    progress.say(traceback or last_lines(log))
    raise UserError(f"a run ended with status {status}; its whole output is in {log}")


def say(line: str) -> None:
    progress.show(line)
