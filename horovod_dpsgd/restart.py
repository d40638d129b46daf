"""Restart a failed training job from its last checkpoint, on the hosts that are left. Works with any launcher.

    python -m horovod_dpsgd.restart --max-restarts 3 -- \\
        mpirun -np 16 --hostfile HOSTS python benchmarks/cv/train.py --output runs/a --resume auto

    python -m horovod_dpsgd.restart --max-restarts 3 --hosts host1:8,host2:8 --sizes 16,8 -- \\
        horovodrun -np {np} -H {hosts} python benchmarks/cv/train.py --output runs/a --resume auto --resume-average

With --hosts, the hosts are checked before every start. {hosts} becomes those that respond, and {np} the largest of
--sizes that they have slots for. With too few slots they are checked again after --pause, which counts as a restart.
A job is not restarted if it was asked to stop (status 143), if it has diverged (4), if its first start failed on bad
input (2; later that may mean that the killed job still holds its lock), or if its command does not exist (127). With
--done FILE, such as runs/a/result.json, a job has succeeded only if the file exists: Open MPI's mpirun may exit with
status 0 when a host is lost. SIGTERM, SIGINT, SIGUSR1 and SIGUSR2 are forwarded to the launcher, and so is SIGHUP,
unless `nohup` ignores it. The exit status is that of the last start.
"""

import argparse
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from types import FrameType

from horovod_dpsgd.elastic import hostfile, ssh
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.system import launching
from horovod_dpsgd.terminal import progress
from horovod_dpsgd.terminal.command_line import BAD_INPUT, DIVERGED, OneLineParser, amount, count, count_from_zero

# Statuses
INTERRUPTED = 143
NOT_STARTED = 127
LOST = 1
FINAL = (INTERRUPTED, NOT_STARTED, DIVERGED)
FORWARDED = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
CHECK_SECONDS = 20.0


class Launcher:
    """Starts the job, forwards signals to it, and notes whether it was told to end."""

    def __init__(self) -> None:
        self.told_to_end = False
        self._early: list[int] = []  # signals that came while there was no job
        self._job: subprocess.Popen[bytes] | None = None
        for number in FORWARDED:
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, self._forward)

    def run(self, command: Sequence[str]) -> int:
        """Run `command`, and return its status as shells do: 128 + N if signal N ended it, 127 if it cannot start."""
        # Without a job there was nothing to save. Later requests are kept, because the job runs before `start` returns
        while signal.SIGUSR1 in self._early:
            self._early.remove(signal.SIGUSR1)
        try:
            job = launching.start(command, start_new_session=True)  # so that only this process sends it signals
        except MachineError as error:
            say(str(error))
            return NOT_STARTED
        self._job = job  # from here on signals go to it
        while self._early:
            job.send_signal(self._early.pop(0))
        status = job.wait()
        self._job = None
        return 128 - status if status < 0 else status

    def _forward(self, number: int, _frame: FrameType | None) -> None:
        self.told_to_end |= number != signal.SIGUSR1
        if self._job is not None:
            self._job.send_signal(number)
        else:
            self._early.append(number)


def main() -> int:
    args, command = _arguments()
    launcher = Launcher()
    has_run = False
    for restarts in range(args.max_restarts + 1):
        hosts = [(host, slots) for host, slots in args.hosts.items() if _is_reachable(host, args.check)]
        filled = fill(command, hosts, args.sizes) if args.hosts else command
        if launcher.told_to_end:
            return INTERRUPTED
        if filled is None:  # perhaps a host will be back
            needed = min(args.sizes or [1])
            say(f"no start: {sum(slots for _, slots in hosts)} slots are left, and the job needs {needed}")
            status = LOST
        else:
            say(f"{'restart ' + str(restarts) if restarts else 'start'}: {shlex.join(filled)}")
            began = time.monotonic()
            status = launcher.run(filled)
            final = FINAL if has_run else (*FINAL, BAD_INPUT)
            if status in final or launcher.told_to_end:
                return status
            has_run = True
            if status == 0 and (args.done is None or args.done.exists()):
                return status
            lost = "" if status else f", but {args.done} does not exist"
            say(f"the job ended with status {status}{lost} after {time.monotonic() - began:.0f} s")
            status = status or LOST
        if restarts < args.max_restarts:
            time.sleep(args.pause)
    say(f"giving up after {args.max_restarts} restart(s)")
    return status


def fill(command: Sequence[str], hosts: Sequence[tuple[str, int]], sizes: Sequence[int]) -> list[str] | None:
    """Fill {np} and {hosts} into the command. Returns None if the hosts have too few slots for any of `sizes`.

    Args:
        sizes: The numbers of learners that the job may have; if empty, as many as there are slots.
    """
    slots = sum(number for _, number in hosts)
    fitting = [size for size in sizes or [slots] if 0 < size <= slots]
    if not fitting:
        return None
    listed = ",".join(f"{host}:{number}" for host, number in hosts)
    return [word.replace("{np}", str(max(fitting))).replace("{hosts}", listed) for word in command]


def say(line: str) -> None:
    progress.say(f"horovod_dpsgd.restart: {line}")


def _is_reachable(host: str, check: str | None) -> bool:
    try:
        command = shlex.split(check.replace("{host}", host)) if check else [*ssh.route_to(host).shell, "true"]
        subprocess.run(command, input="", capture_output=True, errors="replace", timeout=CHECK_SECONDS, check=True)
    except (OSError, subprocess.SubprocessError) as error:
        printed = error.stderr.strip() if isinstance(error, subprocess.CalledProcessError) else ""
        say(f"{host} does not respond, and is left out: {printed.splitlines()[-1] if printed else error}")
        return False
    return True


def _arguments() -> tuple[argparse.Namespace, list[str]]:
    p = OneLineParser("python -m horovod_dpsgd.restart", description=__doc__)
    p.add_argument("--max-restarts", type=count_from_zero, default=3, metavar="N", help="default: %(default)s")
    p.add_argument("--pause", type=amount, default=5.0, metavar="SECONDS", help="per restart (default: %(default)s)")
    p.add_argument("--hosts", type=hostfile.from_list, default={}, metavar="HOST:SLOTS,...", help="for {hosts}, {np}")
    p.add_argument("--sizes", type=_sizes, default=[], metavar="N,...", help="allowed {np} (default: all slots)")
    p.add_argument("--check", metavar="COMMAND", help="succeeds if {host} is up (default: a login by ssh)")
    p.add_argument("--done", type=Path, metavar="FILE", help="status 0 counts only if this file exists")
    p.add_argument("command", nargs=argparse.REMAINDER, metavar="-- COMMAND", help="the job, with its launcher")
    args = p.parse_args()
    command = args.command[1:] if args.command[:1] == ["--"] else args.command
    if not command:
        p.error("no command was given: ... -- mpirun ...")
    if not args.hosts and any("{np}" in word or "{hosts}" in word for word in command):
        p.error("{np} and {hosts} in the command need --hosts")
    return args, command


def _sizes(text: str) -> list[int]:
    return [count(word) for word in text.split(",")]


if __name__ == "__main__":
    sys.exit(main())
