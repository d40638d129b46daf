"""Run a fault-tolerant training job: start learners, and restart each one that dies.

    horovod-dpsgd elastic --learners 4 train.py ARGUMENTS                        # one host
    horovod-dpsgd elastic -np 16 -H host1:8,host2:8 python train.py ARGUMENTS    # all hosts by ssh, like horovodrun
    horovod-dpsgd elastic --learners 2 --ranks-per-learner 4 train.py            # DDP or FSDP2 within each learner
    horovod-dpsgd elastic --places 16 --meet host1:29400 --secret-file job.secret --learners 8 train.py  # on each host

Each learner has its own process group. If one of its ranks dies, the whole learner restarts while the others train on.
A learner is always restarted after SIGKILL or SIGTERM, up to --max-restarts times in a row after an error, and never
after exit status 2 or 3, unless it was cut off and the job begins again. Status 0 ends the job.
The command exits with status 0 only if the job has reached its end.

The command forwards SIGUSR1, SIGUSR2 and SIGTERM (and SIGINT, as SIGTERM) to the learners it has started. Except after
SIGUSR1, it then waits until they have saved a checkpoint and exited. Closing the terminal does not stop the job.
"""

import argparse
import math
import os
import random
import secrets
import shutil
import signal
import socket
import sys
import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from difflib import get_close_matches
from functools import partial
from pathlib import Path

from horovod_dpsgd.elastic import end_watcher, hostfile, remote
from horovod_dpsgd.elastic.learner import SIGNALS, LearnerProcesses, divide_gpus
from horovod_dpsgd.elastic.output import PROGRAM, say
from horovod_dpsgd.elastic.plan import create_job
from horovod_dpsgd.errors import MachineError, UserError
from horovod_dpsgd.job.elastic import options, records
from horovod_dpsgd.system import cgroups
from horovod_dpsgd.terminal.command_line import BAD_INPUT, DIVERGED, OneLineParser, amount, count, count_from_zero

PORTS = range(15000, 30000)  # below those that Linux gives to outgoing connections
KILLED = (-signal.SIGKILL, -signal.SIGTERM)
HEALTHY_AFTER = 600.0  # seconds of uptime, after which earlier failures are forgotten
# Seconds before the replacement of a learner that was killed as it started
FIRST_PAUSE = 0.5
LONGEST_PAUSE = 60.0
POLL_INTERVAL = 0.05  # seconds
STOPPING = {signal.SIGTERM: signal.SIGTERM, signal.SIGINT: signal.SIGTERM, signal.SIGUSR2: signal.SIGUSR2}  # sent as


class Slot:
    """One learner on this host, and its replacements.

    Attributes:
        restart_at: When the next one starts, while there is none.
    """

    def __init__(self, start: Callable[[bool], LearnerProcesses], needs_store: bool) -> None:
        self._start = start
        self.learner = start(needs_store)
        self._failures = 0
        self._pause = 0.0
        self.restart_at: float | None = None

    def poll(self) -> bool:
        """Start the next learner if its time has come. Returns whether a learner has just ended."""
        if self.restart_at is not None and time.monotonic() >= self.restart_at:
            self.learner = self._start(self.learner.needs_store)
            self.restart_at = None
        return self.restart_at is None and self.learner.poll()

    def is_beginning(self) -> bool:
        """Return whether its learner is yet to start, or to get the state of a job."""
        return self.restart_at is not None or not self.learner.record.get(records.HAS_STATE)

    def may_return(self, max_restarts: int) -> bool:
        """Return whether its learner was cut off, and may have a replacement if the job begins again."""
        was_cut_off = self.learner.status == options.CUT_OFF and self.learner.record.get(records.WAS_CUT_OFF)
        return bool(was_cut_off) and self._failures <= max_restarts

    def replace(self, max_restarts: int) -> str | None:
        """Plan a replacement for the learner that has ended, if it may have one. Returns the plan in words."""
        learner = self.learner
        status = self.learner.status
        is_young = time.monotonic() - learner.started < HEALTHY_AFTER
        self._failures = (self._failures if is_young else 0) + (status not in KILLED)
        is_final = status in (BAD_INPUT, options.CUT_OFF, DIVERGED)
        if is_final or learner.stopped_on_request() or self._failures > max_restarts:
            return None
        # Kills do not count as failures, so only a pause keeps a learner that never fits from restarting in a loop
        is_early = status in KILLED and is_young and not learner.record.get(records.HAS_TRAINED)
        self._pause = min(max(2 * self._pause, FIRST_PAUSE), LONGEST_PAUSE) if is_early else 0
        self.restart_at = time.monotonic() + self._pause
        if not is_early:
            return "a new learner starts"
        cause = ". Too little memory is a likely cause" if status == -signal.SIGKILL else ""
        return f"a new learner starts in {self._pause:g} s, as this one had not begun to train{cause}"


def main() -> int:
    received: list[signal.Signals] = []
    for number in SIGNALS:
        signal.signal(number, lambda number, _frame: received.append(signal.Signals(number)))
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # as under nohup, the learners inherit this
    parser = _parser()
    args = _parse_arguments(parser)
    if args.hosts or args.attach:
        return _remote_job(parser, args).supervise(received)
    _complete(parser, args)
    path = os.environ.pop(records.FILE_VARIABLE, "") or records.create_file()
    size = args.ranks_per_learner
    slots = []
    for index, gpus in enumerate(args.gpus):
        ranks = [_environment(args, index, rank) | gpus for rank in range(size)]
        slots.append(Slot(partial(LearnerProcesses, args.command, ranks, path), needs_store=size > 1))
    if args.places > args.learners:
        end_watcher.start(records.Record.new(path), args.secret, args.silence)
    return supervise(slots, received, args)


def supervise(slots: list[Slot], received: list[signal.Signals], args: argparse.Namespace) -> int:
    """Replace learners until the job has ended, or none is left.

    Returns the exit status.

    Args:
        received: The signals that this process gets.
    """
    failure = 0
    has_finished = False
    is_done = False
    cut_off: list[Slot] = []  # whose learners have left the result to another part of the job
    needed = max(args.min_learners or args.learners, args.quorum or 1) if args.places == args.learners else 0
    while slots:
        time.sleep(POLL_INTERVAL)
        while received:
            number = received.pop(0)
            if number in STOPPING:
                _stop(slots, STOPPING[number], args.grace)
                return 128 + number
            for slot in slots:
                slot.learner.send_signal(number)
        is_done |= bool(args.done) and os.path.exists(args.done)
        slots = [slot for slot in slots if slot.restart_at is None or not is_done]
        for slot in [slot for slot in slots if slot.poll()]:
            pid = slot.learner.pid
            status = slot.learner.status
            record = slot.learner.record
            if status == 0 and not record.get(records.FOUND_JOB):
                failure = 1
                say(f"process {pid} ended without joining the job: it has not trained with DecentralizedOptimizer")
            if status == DIVERGED and record.get(records.FINISHED):  # to the other learners, the job has just ended
                failure = DIVERGED
                status = 0
            record.set(records.EXIT_STATUS, status)
            if status == 0:
                is_done = True
                _create_done_file(args.done)
                slots.remove(slot)
                has_finished |= bool(record.get(records.FINISHED))  # not after os._exit(0)
                continue
            has_own_failure = status > 0 and bool(record.get(records.FINISHED))  # after `raise SystemExit(1)`
            plan = None if is_done or has_own_failure else slot.replace(args.max_restarts)
            how = f"by signal {-status}" if status < 0 else f"with status {status}"
            say(f"process {pid} ended {how}: {plan or 'it is not replaced'}")
            if not plan:
                slots.remove(slot)
                if status == BAD_INPUT or has_own_failure or not has_finished:  # else the job did not need it
                    failure = status if status > 0 else 128 - status
                if slot.may_return(args.max_restarts):
                    cut_off.append(slot)
        if cut_off and not is_done and any(slot.is_beginning() for slot in slots):
            say("new learners start for those that were cut off: the job may begin again, and would wait for them")
            for slot in cut_off:
                slot.restart_at = time.monotonic()
            slots += cut_off
            cut_off = []
            failure = 0 if failure == options.CUT_OFF else failure
        are_too_few = 0 < len(slots) < needed and not is_done
        if are_too_few and not any(slot.learner.record.get(records.HAS_STATE) for slot in slots):
            say("too few learners are left to begin the job (--min-learners)")
            _stop(slots, signal.SIGTERM, args.grace)
            break
    return failure


def _create_done_file(done: Path | None) -> None:
    try:
        if done:
            done.touch()
    except OSError as error:
        say(f"the job has ended, but {done} (DPSGD_DONE) cannot be created: {error.strerror}")


def _stop(slots: list[Slot], number: int, grace: float) -> None:
    learners = [slot.learner for slot in slots if slot.restart_at is None]
    deadline = time.monotonic() + (grace or math.inf)
    for learner in learners:
        learner.record.set(records.EXIT_STATUS, 128 + number)  # other hosts train on even if its handler exits with 0
        learner.send_signal(number)
        learner.send_signal(signal.SIGCONT)  # a suspended one would never end
    while (learners := [learner for learner in learners if not learner.poll()]) and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL)
    for learner in learners:
        say(f"the learner of process {learner.pid} is killed: it has not ended within --grace")
        learner.kill()


def _environment(args: argparse.Namespace, index: int, rank: int = 0) -> dict[str, str]:
    size = args.ranks_per_learner
    variables = {
        "DPSGD_MEET": ",".join(map(str, args.meet)),
        "DPSGD_LISTEN": args.address if args.listen else "",
        "DPSGD_LAST_ADDRESS": args.address,  # a replacement needs one even if the name in --meet no longer resolves
        "DPSGD_ADVERTISE": args.advertise or "",
        "DPSGD_PORTS": f"{args.ports[0]}-{args.ports[-1]}" if args.ports else "",
        "DPSGD_SECRET": args.secret,
        "DPSGD_OPEN": "1" if args.open else os.environ.get("DPSGD_OPEN", ""),
        "DPSGD_ENCRYPT": "0" if args.no_encrypt else os.environ.get("DPSGD_ENCRYPT", ""),
        "DPSGD_JOB": args.job,
        "DPSGD_PLACES": args.places,
        "DPSGD_PLACE": "" if args.first_place is None else args.first_place + index,
        "DPSGD_MIN_LEARNERS": args.min_learners or args.learners,
        "DPSGD_QUORUM": args.quorum or os.environ.get("DPSGD_QUORUM", ""),
        "DPSGD_SILENCE": args.silence,
        "DPSGD_DONE": args.done or "",
        "DPSGD_EVENTS": args.events or os.environ.get("DPSGD_EVENTS", ""),
        "DPSGD_RANKS_PER_LEARNER": size,
        # What `torchrun --standalone` sets. Learners of one rank share the host's GPUs, and choose by LOCAL_RANK
        "LOCAL_RANK": rank if size > 1 else index,
        "LOCAL_WORLD_SIZE": size if size > 1 else args.learners,
        **dict.fromkeys(["RANK", "ROLE_RANK"], rank),
        **dict.fromkeys(["WORLD_SIZE", "ROLE_WORLD_SIZE"], size),
        **dict.fromkeys(["GROUP_RANK", "TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_MAX_RESTARTS"], 0),
        "GROUP_WORLD_SIZE": 1,
        "ROLE_NAME": "default",
        "TORCH_NCCL_ASYNC_ERROR_HANDLING": os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING", 1),
        "OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS") or max(1, int(cgroups.cpus() / (args.learners * size))),
    }
    return os.environ | {name: str(value) for name, value in variables.items()}


def free_address() -> options.Address:
    """Return a rendezvous address for the learners of this host. Raises MachineError if there is none."""
    for port in random.SystemRandom().sample(PORTS, 100):  # processes with equal seeds must not choose alike
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):  # else it is in use
            return options.Address("127.0.0.1", port)
    raise MachineError("no free port was found at 127.0.0.1: pass one with --meet")


def _parser() -> OneLineParser:
    p = OneLineParser(PROGRAM, description=__doc__)
    add = p.add_argument
    where = p.add_mutually_exclusive_group().add_argument
    where("--learners", type=count, metavar="N", help="the number of learners to start on this host")
    where(
        "-H",
        "--hosts",
        "--host",
        type=hostfile.from_list,
        metavar="HOST:SLOTS,...",
        help="start one process for each slot of these hosts, by ssh",
    )
    where("--hostfile", "-hostfile", dest="hosts", type=hostfile.from_file, metavar="FILE", help="like -H, from a file")
    where("--attach", metavar="JOB", help="watch or stop a job that -H has started from this host")
    add(
        "-np",
        "--num-proc",
        type=count,
        metavar="N",
        help="the number of processes, on this host or in the first slots of -H (default: all slots)",
    )
    add(
        "-x",
        dest="variables",
        action="append",
        default=[],
        metavar="NAME[=VALUE]",
        help="with -H: set this environment variable on all hosts (most are forwarded anyway)",
    )
    add("-p", "--ssh-port", type=count, metavar="PORT", help="with -H: the port of ssh")
    add("-i", "--ssh-identity-file", type=Path, metavar="FILE", help="with -H: the private key for ssh")
    add(
        "--ranks-per-learner",
        type=count,
        metavar="K",
        help="the number of processes of each learner, the same on all hosts (default: 1; with several hosts in -H, "
        "the greatest common divisor of their slots)",
    )
    add("--first-place", type=count_from_zero, metavar="N", help="take the places from N on (default: any free ones)")
    add("--places", type=count, metavar="N", help="the maximum number of learners on all hosts; required with --meet")
    add("--meet", type=options.addresses, metavar="HOST:PORT,...", help="rendezvous addresses, the same on all hosts")
    add("--secret-file", type=Path, metavar="FILE", help="holds the job's shared secret (default: $DPSGD_SECRET)")
    add("--open", action="store_true", help="need no secret: whoever reaches the job can join and change its weights")
    add("--no-encrypt", action="store_true", help="use no TLS between hosts; pass it on all hosts of a trusted network")
    add(
        "--listen",
        type=options.host,
        metavar="ADDRESS",
        help="the address on which learners listen (default: the one that reaches --meet)",
    )
    add(
        "--advertise",
        metavar="HOST[:PORT,...]",
        help="the address other hosts connect to (default: --listen), and the public numbers of --ports",
    )
    add("--ports", type=options.ports, metavar="FIRST-LAST", help="ports to listen on, one per learner (default: any)")
    add("--job", default="", metavar="NAME", help="only learners with this name can join (default: --meet, arguments)")
    add("--min-learners", type=count, metavar="N", help="start training once N have connected (default: --learners)")
    add("--quorum", type=count, metavar="N", help="with fewer than N learners, pause and finally fail (default: 1)")
    add(
        "--silence",
        type=options.silence,
        default=options.SILENCE,
        metavar="SECONDS",
        help="the heartbeat timeout, after which a learner counts as dead (default: %(default)s)",
    )
    add(
        "--max-restarts",
        type=count_from_zero,
        default=3,
        metavar="N",
        help="how often in a row a learner is restarted after an error (default: %(default)s)",
    )
    add("--grace", type=amount, default=0, metavar="SECONDS", help="time from SIGTERM to SIGKILL (default: no limit)")
    add("--events", type=Path, metavar="FILE", help="append joins, lost learners and saves to FILE, as JSON lines")
    add("-m", "--module", action="store_true", help="the script is the name of a module, as with `python -m`")
    script = add("script", type=os.path.expanduser, help="the training script, or a program such as python")
    script.required = False  # not with --attach
    add("arguments", nargs=argparse.REMAINDER, help="the arguments of the script").required = False
    return p


def _parse_arguments(p: OneLineParser) -> argparse.Namespace:
    # argparse takes an unknown option's value for the script, and would then miss the options after it
    args, unknown = p.parse_known_args()
    if unknown:
        name = unknown[0].partition("=")[0]
        near = get_close_matches(name, p._option_string_actions, 1)
        p.error(f"unknown option {name}" + (f" (did you mean {near[0]}?)" if near else ": see --help"))
    if args.num_proc and not (args.hosts or args.attach):
        ranks = args.ranks_per_learner or 1
        args.learners = args.learners or args.num_proc // ranks
        if args.learners * ranks != args.num_proc:
            p.error(f"-np {args.num_proc} differs from {args.learners} learner(s) of {ranks} rank(s)")
    if not (args.learners or args.hosts or args.attach):
        p.error(f"one of --learners, -np, -H, --hostfile and --attach is required before {args.script or 'the script'}")
    return args


def _command(p: OneLineParser, args: argparse.Namespace) -> list[str]:
    """Return the command of each rank. This Python runs a script, and a program runs as it was typed."""
    if args.script is None:
        p.error("the following arguments are required: script")
    if args.module or _is_python_script(Path(args.script)):
        python = [sys.executable, "-m"] if args.module else [sys.executable]
        return [*python, args.script, *args.arguments]
    if not shutil.which(args.script):
        p.error(f"there is no script {args.script}, and no such program")
    return [args.script, *args.arguments]


def _is_python_script(path: Path) -> bool:
    if path.is_dir():
        return any(path.glob("__main__.py*"))
    if path.suffix == ".py" or not os.access(path, os.R_OK | os.X_OK):
        return path.exists()
    with path.open("rb") as file:
        first_line = file.readline(256)
    return b"python" in first_line if first_line.startswith(b"#!") else not first_line.startswith(b"\x7fELF")


def _remote_job(p: OneLineParser, args: argparse.Namespace) -> remote.RemoteJob:
    for name in ("places", "first_place", "meet", "listen", "advertise", "job"):
        if getattr(args, name):
            p.error(f"--{name.replace('_', '-')} follows from the hosts. For a firewall, choose the ports with --ports")
    try:
        if args.attach:
            return remote.RemoteJob(args.attach)
        _command(p, args)  # so that a mistake is reported once, and not by every host
        if args.num_proc and args.num_proc != sum(args.hosts.values()):
            args.hosts = hostfile.first_slots(args.hosts, args.num_proc)
            say(f"-np {args.num_proc} uses only {','.join(f'{name}:{slots}' for name, slots in args.hosts.items())}")
        job = create_job(args, args.ports[0] if args.ports else free_address().port)
        return remote.RemoteJob(job, is_new=True)
    except (UserError, OSError) as error:
        p.error(str(error))


def _complete(p: OneLineParser, args: argparse.Namespace) -> None:
    """Check the options for the learners of this host, and add the values that follow from them."""
    if args.variables or args.ssh_port or args.ssh_identity_file:
        p.error("-x, --ssh-port and --ssh-identity-file need -H or --hostfile")
    if args.meet and not args.places:
        p.error("--meet needs --places: the most learners on all hosts together")
    args.places = args.places or args.learners
    args.ranks_per_learner = args.ranks_per_learner or 1
    if args.places == args.learners:
        args.first_place = args.first_place or 0
    most = max((args.first_place or 0) + args.learners, args.min_learners or 0, args.quorum or 0)
    if most > args.places:
        p.error(f"{most} learners do not fit into {args.places} places")
    if not args.meet and (args.listen or args.advertise or args.places > args.learners):
        p.error("--listen, --advertise and more --places than --learners are for several hosts, which need --meet")
    args.command = _command(p, args)
    if args.events and (args.events.is_dir() or not os.access(args.events.parent, os.W_OK)):
        p.error(f"--events: {args.events} cannot be written")
    done = os.environ.get("DPSGD_DONE")
    args.done = Path(done).absolute() if done else None  # shared with other hosts
    if args.done and not os.access(args.done.parent, os.W_OK):
        p.error(f"DPSGD_DONE: no file can be created in {args.done.parent}")
    try:
        args.secret = options.read_secret(args.secret_file)
        if not args.meet:
            args.meet = [free_address()]
            args.job = uuid.uuid4().hex
            args.secret = args.secret or secrets.token_hex()
        args.address = options.own_address(args.meet, args.listen, args.advertise)
        options.check_secret(args.secret, args.open or options.is_open(), args.address, args.advertise)
        options.check_ports(args.ports or options.ANY_PORT, args.meet, args.learners)
        options.advertised(args.advertise, args.ports or options.ANY_PORT)
        args.gpus = divide_gpus(args.learners, args.ranks_per_learner)
    except UserError as error:
        p.error(str(error))
    if args.places > args.learners:  # on Debian a host's own name stands for 127.0.1.1
        reach = ", which other hosts cannot reach" if args.address.startswith(("127.", "::1")) else ""
        say(f"learners listen at {args.address}{reach}")


if __name__ == "__main__":
    sys.exit(main())
