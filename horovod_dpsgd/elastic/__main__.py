"""Run a fault-tolerant training job: start learners on this host, and restart each one that dies.

    horovod-dpsgd elastic --learners 4 train.py ARGUMENTS                        # one host
    horovod-dpsgd elastic --places 16 --meet host1:29400 --learners 8 train.py   # on each host, at any time
    horovod-dpsgd elastic --learners 2 --ranks-per-learner 4 train.py            # DDP or FSDP2 within each learner

Each learner has its own process group. If one of its ranks dies, the whole learner restarts while the others train on.
A learner is always restarted after SIGKILL or SIGTERM, up to --max-restarts times in a row after an error, and never
after exit status 2 or 3. Status 0 ends the job. The command exits with status 0 only if the job has reached its end.

The command forwards SIGUSR1, SIGUSR2 and SIGTERM (and SIGINT, as SIGTERM) to the learners of this host. Except after
SIGUSR1, it then waits until they have saved a checkpoint and exited.
"""

from __future__ import annotations

import argparse
import os
import random
import secrets
import signal
import socket
import subprocess
import sys
import tempfile
import time
import uuid
from contextlib import suppress
from pathlib import Path

from horovod_dpsgd.errors import MachineError, UserError
from horovod_dpsgd.job.elastic import options
from horovod_dpsgd.system import cgroups
from horovod_dpsgd.system.processes import end_with_parent
from horovod_dpsgd.terminal.command_line import BAD_INPUT, OneLineParser, amount, count, count_from_zero

PROGRAM = "horovod-dpsgd elastic"
PORTS = range(15000, 30000)  # below those that Linux gives to outgoing connections
KILLED = (-signal.SIGKILL, -signal.SIGTERM)
HEALTHY_AFTER = 600.0  # seconds of uptime, after which earlier failures are forgotten
STOPPING = {signal.SIGTERM: signal.SIGTERM, signal.SIGINT: signal.SIGTERM, signal.SIGUSR2: signal.SIGUSR2}  # sent as


class Slot:
    """One learner process on this host, and its replacements after restarts.

    record: a file that the learner creates when it joins the job. Its exit status is written there. Next to it, the
        learner creates *.trains once it has the job's state, and *.finished once all have agreed that the job is done.
    """

    def __init__(self, command: list[str], environment: dict[str, str], folder: Path) -> None:
        self._command, self._environment, self._folder = command, environment, folder
        self._failures = 0
        self.start()

    def start(self) -> None:
        self._started, self._was_warned, self.record = time.monotonic(), False, self._folder / uuid.uuid4().hex
        environment = self._environment | {"DPSGD_RECORD": str(self.record)}
        self.process = subprocess.Popen(self._command, env=environment, preexec_fn=_prepare_learner)

    def warn(self) -> None:
        self._was_warned = True
        self.process.send_signal(signal.SIGUSR1)

    def has_trained(self) -> bool:
        return self.record.with_suffix(".trains").exists()

    def may_restart(self, max_restarts: int) -> bool:
        """Record that the process has exited, and return whether to restart it."""
        status = self.process.returncode
        if time.monotonic() - self._started > HEALTHY_AFTER:
            self._failures = 0
        self._failures += status not in KILLED
        has_obeyed = self._was_warned and status > 128  # its own handler has saved, and exited as if by a signal
        return status not in (BAD_INPUT, options.CUT_OFF) and not has_obeyed and self._failures <= max_restarts


def _prepare_learner() -> None:
    end_with_parent()
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)  # or it would kill a learner that has no handler yet


def main() -> int:
    args, received = _arguments(), []
    for number in (*STOPPING, signal.SIGUSR1):
        signal.signal(number, lambda number, _frame: received.append(signal.Signals(number)))
    with tempfile.TemporaryDirectory(prefix="dpsgd-elastic-") as folder:
        done, ranks = args.done or Path(folder) / "done", args.ranks_per_learner
        torchrun = ["-m", "horovod_dpsgd.pytorch.torchrun", str(ranks)] if ranks > 1 else []
        command = [sys.executable, *torchrun, str(args.script), *args.arguments]
        slots = [Slot(command, _environment(args, index, done), Path(folder)) for index in range(args.learners)]
        return supervise(slots, done, received, args)


def supervise(slots: list[Slot], done: Path, received: list[signal.Signals], args: argparse.Namespace) -> int:
    """Replace learners until the job has ended, or none is left. received: signals. Returns the exit status."""
    running, failure, has_finished = list(slots), 0, False
    needed = max(args.min_learners or args.learners, args.quorum or 1) if args.places == args.learners else 0
    while running:
        time.sleep(0.05)
        while received:
            if (number := received.pop(0)) in STOPPING:
                _stop(running, STOPPING[number], args.grace)
                return 128 + number
            for slot in running:
                slot.warn()
        for slot in [slot for slot in running if slot.process.poll() is not None]:
            pid, status, has_joined = slot.process.pid, slot.process.returncode, slot.record.exists()
            slot.record.write_text(str(status))
            if status == 0:
                done.touch()
                running.remove(slot)
                has_finished |= slot.record.with_suffix(".finished").exists()  # not after os._exit(0)
                if not has_joined:
                    failure = 1
                    _say(f"process {pid} ended without joining the job: it has not trained with DecentralizedOptimizer")
                continue
            restarts = not done.exists() and slot.may_restart(args.max_restarts)
            how = f"by signal {-status}" if status < 0 else f"with status {status}"
            _say(f"process {pid} ended {how}: {'a new learner starts' if restarts else 'it is not replaced'}")
            if restarts:
                slot.start()
                continue
            running.remove(slot)
            if status not in KILLED or not has_finished:
                failure = status if status > 0 else 128 - status
        can_begin = len(running) >= needed
        if running and not (can_begin or done.exists() or any(slot.has_trained() for slot in running)):
            _say("too few learners are left to begin the job (--min-learners)")
            _stop(running, signal.SIGTERM, args.grace)
            break
    return failure


def _stop(slots: list[Slot], number: int, grace: float) -> None:
    deadline = time.monotonic() + grace
    for slot in slots:
        slot.record.write_text(str(128 + number))  # if its handler exits with 0, other hosts must still train on
        slot.process.send_signal(number)
        slot.process.send_signal(signal.SIGCONT)  # a suspended one would never end
    for process in (slot.process for slot in slots):
        try:
            process.wait(deadline - time.monotonic() if grace else None)
        except subprocess.TimeoutExpired:
            _say(f"process {process.pid} is killed: it has not ended within --grace")
            process.kill()


def _say(line: str) -> None:
    print(f"{PROGRAM}: {line}", file=sys.stderr, flush=True)


def _environment(args: argparse.Namespace, index: int, done: Path) -> dict[str, str]:
    cpus = min([len(os.sched_getaffinity(0)), *cgroups.cpu_quotas().values()])
    processes = args.learners * args.ranks_per_learner
    variables = {
        "DPSGD_MEET": ",".join(map(str, args.meet)),
        "DPSGD_LISTEN": args.listen,
        "DPSGD_ADVERTISE": args.advertise or "",
        "DPSGD_PORTS": f"{args.ports[0]}-{args.ports[-1]}" if args.ports else "",
        "DPSGD_SECRET": args.secret,
        "DPSGD_ENCRYPT": "0" if args.no_encrypt else os.environ.get("DPSGD_ENCRYPT", ""),
        "DPSGD_JOB": args.job,
        "DPSGD_PLACES": args.places,
        "DPSGD_PLACE": index if args.places == args.learners else "",
        "DPSGD_MIN_LEARNERS": args.min_learners or args.learners,
        "DPSGD_QUORUM": args.quorum or os.environ.get("DPSGD_QUORUM", ""),
        "DPSGD_SILENCE": args.silence,
        "DPSGD_DONE": done,
        "DPSGD_EVENTS": args.events or os.environ.get("DPSGD_EVENTS", ""),
        "DPSGD_RANKS_PER_LEARNER": args.ranks_per_learner,
        # A single rank needs no torchrun for its process group. With more, torchrun replaces these six
        "RANK": 0,
        "WORLD_SIZE": 1,
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": 0,  # any free one
        "LOCAL_RANK": index,
        "LOCAL_WORLD_SIZE": args.learners,
        "OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS") or max(1, int(cpus / processes)),
    }
    return os.environ | {name: str(value) for name, value in variables.items()}


def free_address() -> options.Address:
    """Return a rendezvous address for the learners of this host. Raises MachineError if there is none."""
    for port in random.sample(PORTS, 100):
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):  # else it is in use
            return options.Address("127.0.0.1", port)
    raise MachineError("no free port was found at 127.0.0.1: pass one with --meet")


def _arguments() -> argparse.Namespace:
    p = OneLineParser(PROGRAM, description=__doc__)
    add = p.add_argument
    add("--learners", type=count, required=True, metavar="N", help="the number of learners to start on this host")
    add("--ranks-per-learner", type=count, default=1, metavar="K",
        help="the number of processes of each learner, the same on all hosts (default: 1)")  # fmt: skip
    add("--places", type=count, metavar="N", help="the maximum number of learners on all hosts; required with --meet")
    add("--meet", type=options.addresses, metavar="HOST:PORT,...", help="rendezvous addresses, the same on all hosts")
    add("--secret-file", type=Path, metavar="FILE", help="holds the job's shared secret (default: $DPSGD_SECRET)")
    add("--no-encrypt", action="store_true", help="use no TLS between hosts; pass it on all hosts of a trusted network")
    add("--listen", type=options.host, metavar="ADDRESS",
        help="the address on which learners listen (default: the one that reaches --meet)")  # fmt: skip
    add("--advertise", type=options.host, metavar="HOST", help="the address other hosts connect to (default: --listen)")
    add("--ports", type=options.ports, metavar="FIRST-LAST", help="ports to listen on, one per learner (default: any)")
    add("--job", default="", metavar="NAME", help="only learners with the same job name can join (default: --meet)")
    add("--min-learners", type=count, metavar="N", help="start training once N have connected (default: --learners)")
    add("--quorum", type=count, metavar="N", help="with fewer than N learners, pause and finally fail (default: 1)")
    add("--silence", type=options.silence, default=options.SILENCE, metavar="SECONDS",
        help="the heartbeat timeout, after which a learner counts as dead (default: %(default)s)")  # fmt: skip
    add("--max-restarts", type=count_from_zero, default=3, metavar="N",
        help="how often in a row a learner is restarted after an error (default: %(default)s)")  # fmt: skip
    add("--grace", type=amount, default=0, metavar="SECONDS", help="time from SIGTERM to SIGKILL (default: no limit)")
    add("--events", type=Path, metavar="FILE", help="append joins, lost learners and saves to FILE, as JSON lines")
    add("script", type=Path, help="the training script")
    add("arguments", nargs=argparse.REMAINDER, help="the arguments of the script").required = False
    args = p.parse_args()
    if args.meet and not args.places:
        p.error("--meet needs --places: the most learners on all hosts together")
    args.places = args.places or args.learners
    if (most := max(args.learners, args.min_learners or 0, args.quorum or 0)) > args.places:
        p.error(f"{most} learners do not fit into {args.places} places")
    if not args.meet and (args.listen or args.advertise or args.places > args.learners):
        p.error("--listen, --advertise and more --places than --learners are for several hosts, which need --meet")
    if not args.script.exists():
        p.error(f"there is no script {args.script}")
    if args.events and (args.events.is_dir() or not os.access(args.events.parent, os.W_OK)):
        p.error(f"--events: {args.events} cannot be written")
    args.done = Path(done).absolute() if (done := os.environ.get("DPSGD_DONE")) else None  # shared with other hosts
    if args.done and not os.access(args.done.parent, os.W_OK):
        p.error(f"DPSGD_DONE: no file can be created in {args.done.parent}")
    try:
        args.secret = options.read_secret(args.secret_file)
        if not args.meet:
            args.meet, args.job, args.secret = [free_address()], uuid.uuid4().hex, args.secret or secrets.token_hex()
        args.listen = options.own_address(args.meet, args.listen, args.advertise)
        options.check_ports(args.ports or options.ANY_PORT, args.meet, args.learners)
    except UserError as error:
        p.error(str(error))
    if args.places > args.learners:  # on Debian a host's own name stands for 127.0.1.1
        reach = ", which other hosts cannot reach" if args.listen.startswith(("127.", "::1")) else ""
        _say(f"learners listen at {args.listen}{reach}")
    return args


if __name__ == "__main__":
    sys.exit(main())
