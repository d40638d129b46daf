"""The end of a learner's process: after an exception, or when the script ends."""

from __future__ import annotations

import atexit
import io
import sys
import time
import traceback
from types import TracebackType
from typing import NoReturn

from horovod_dpsgd.job.groups import Group
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.terminal.command_line import BAD_INPUT, complain

OUTPUT_DELAY = 0.5  # seconds between the last message and the end of a job

_groups: list[Group] = []  # that this process has been in; the last one counts


def install_handlers(group: Group) -> None:
    """Install the exception and exit handlers of this process. Call it when the learners are connected."""
    _groups.append(group)
    if group.size > 1:
        # Else a learner with an uncaught exception would wait for the others at exit, and they for it
        sys.excepthook = _abort_on_exception
    atexit.register(_flush_output)


def abort(reason: str) -> NoReturn:
    """Print one line that names this learner, then end the whole job, on all hosts, with exit status 1."""
    group = _groups[-1]
    line = f"learner {group.rank} ends the job: {reason}"
    print(f"horovod_dpsgd: {line}", file=sys.stderr)
    _flush_output()
    time.sleep(OUTPUT_DELAY)  # MPICH's launcher ends without reading the latest output of learners
    group.abort(line)


def refuse(learners: Learners, reason: object) -> NoReturn:
    """End all learners with status 2; learner 0 prints the reason in one line. Collective: all must have found it."""
    if learners.rank == 0:
        complain(reason)
    learners.barrier("the end")  # the launcher kills learner 0 when another exits, maybe before the line is printed
    sys.exit(BAD_INPUT)


def _abort_on_exception(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    if isinstance(sys.stderr, io.StringIO) and sys.__stderr__ is not None:
        # torch.distributed's hook calls this one with stderr redirected to a string, which it prints only afterwards
        sys.stderr = sys.__stderr__
    traceback.print_exception(kind, error, trace)
    abort(f"{kind.__name__}: {error}")


def _flush_output() -> None:
    sys.stdout.flush()
    sys.stderr.flush()
