"""Shut a learner's process down, after an exception or when the script ends."""

import atexit
import faulthandler
import os
import sys
import threading
import time
from collections.abc import Callable
from typing import NoReturn

from horovod_dpsgd.errors import escaped
from horovod_dpsgd.job.groups import Group
from horovod_dpsgd.job.learners import STALL_TIMEOUT, Learners
from horovod_dpsgd.job.pulse import Pulse
from horovod_dpsgd.job.whereabouts import on_hosts
from horovod_dpsgd.system.processes import uncaught_exception
from horovod_dpsgd.terminal.command_line import BAD_INPUT, complain

OUTPUT_DELAY = 0.5  # seconds between the last message and the end of a job
HANDLER_SECONDS = 30.0  # for the exit handlers of a learner that has failed
STANDARD_ERROR = 2  # sys.stderr may be an object without a file

_groups: dict[int, Group] = {}  # by process: a forked child must not end the job of its parent


def install_handlers(group: Group) -> None:
    """Install the exit handlers of this process. Call it when the learners are connected."""
    _groups[os.getpid()] = group
    if group.size > 1:
        # Python calls it after the script's exception hook, and before it waits for threads or runs exit handlers
        getattr(threading, "_register_atexit", atexit.register)(_end_job_if_failed)
    atexit.register(_flush_output)


def watch_pulse(learners: Learners) -> Callable[[], None]:
    """Abort if one of these ranks freezes. Returns the function that ends the messages for that. Collective."""
    whereabouts = learners.whereabouts
    mailbox = learners.group.background_mailbox() if learners.size > 1 else None
    if mailbox is None:
        return lambda: None
    pulse = Pulse(mailbox, learners.rank, learners.hosts, STALL_TIMEOUT, lambda: whereabouts.keepalive.silent_at)

    def end_job(frozen: list[int]) -> NoReturn:
        who = on_hosts({rank: learners.hosts[rank] for rank in frozen})
        abort(f"no sign of life from {who} for over {pulse.timeout:g} s (stall_timeout): it is frozen or cut off")

    whereabouts.pulse = pulse
    pulse.start(learners.group, end_job)
    return pulse.stop


def abort(reason: str) -> NoReturn:
    """Print one line that names this rank, then end the whole job, on all hosts, with exit status 1.

    In an elastic job, which installs no handlers here, it ends only this learner.
    """
    if os.getpid() not in _groups:
        print(f"horovod_dpsgd: this learner ends: {escaped(reason)}", file=sys.stderr)
        _flush_output()
        os._exit(1)
    _end_job(_announce(reason))


def refuse(learners: Learners, reason: object, status: int = BAD_INPUT) -> NoReturn:
    """End all ranks with this status; rank 0 prints the reason in one line. Collective: all must have found it."""
    if learners.rank == 0:
        complain(reason)
    learners.barrier("the end")  # the launcher kills rank 0 when another exits, maybe before the line is printed
    sys.exit(status)


def _end_job_if_failed() -> None:
    """End the job after an uncaught exception. Else this learner would wait for the others at exit, and they for it."""
    error = uncaught_exception()
    if error is None or os.getpid() not in _groups:
        return
    reason = f"{type(error).__name__}: {error}"
    advice = _groups[os.getpid()].advice(error)
    line = _announce(f"{reason}. {advice}" if advice else reason)
    # The script's exit handlers report errors and flush metrics. One that waits for other learners never returns
    faulthandler.dump_traceback_later(HANDLER_SECONDS, file=STANDARD_ERROR, exit=True)
    atexit.unregister(_end_job_if_failed)
    atexit._run_exitfuncs()
    _end_job(line)


def _announce(reason: str) -> str:
    line = f"rank {_groups[os.getpid()].rank} ends the job: {reason}"
    print(f"horovod_dpsgd: {escaped(line)}", file=sys.stderr)
    return line


def _end_job(line: str) -> NoReturn:
    _flush_output()
    time.sleep(OUTPUT_DELAY)  # MPICH's launcher ends without reading the latest output of learners
    _groups[os.getpid()].abort(line)


def _flush_output() -> None:
    sys.stdout.flush()
    sys.stderr.flush()
