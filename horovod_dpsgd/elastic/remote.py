"""Start and watch the launchers of all hosts by ssh, for `horovod-dpsgd elastic -H`.

The job does not depend on this process. Without it, lost hosts are not started again until `--attach`.
"""

import argparse
import json
import math
import os
import secrets
import select
import shlex
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from typing import Any

from horovod_dpsgd.elastic.agent import ATTACHED, CONNECTION_LOST, POLL_INTERVAL, PREEMPTED, Request, job_folder
from horovod_dpsgd.elastic.output import PROGRAM, say, write
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.job.elastic import options, records
from horovod_dpsgd.system import launching, memory_files
from horovod_dpsgd.terminal.command_line import BAD_INPUT

PLAN, STOPPED = "plan.json", "stopped"  # files in the job's folder
SSH_OPTIONS = ("BatchMode=yes", "ConnectTimeout=15", "ServerAliveInterval=5", "ServerAliveCountMax=3")
FIRST_PAUSE, LONGEST_PAUSE = 1.0, 15.0  # seconds between two attempts to reach a host


def create_job(args: argparse.Namespace, port: int) -> str:
    """Save how to start each host, in a folder that only the user can read. Returns the job's name."""
    slots: dict[str, int] = args.hosts
    ranks = args.ranks_per_learner or (math.gcd(*slots.values()) if len(slots) > 1 else 1)
    if uneven := [name for name in slots if slots[name] % ranks]:
        raise UserError(f"--ranks-per-learner {ranks} does not divide the {slots[uneven[0]]} slots of {uneven[0]}")
    learners, job = [number // ranks for number in slots.values()], time.strftime("%m%d-%H%M-") + secrets.token_hex(3)
    variables = _variables(args.variables)
    variables["DPSGD_SECRET"] = options.read_secret(args.secret_file) or secrets.token_hex()
    shared = {key: getattr(args, key) for key in ("quorum", "silence", "max_restarts", "grace", "events")}
    shared |= {"job": job, "places": sum(learners), "ranks_per_learner": ranks}
    shared["min_learners"] = args.min_learners or sum(learners)
    shared["ports"] = args.ports and f"{args.ports[0]}-{args.ports[-1]}"
    words = [f"--{key.replace('_', '-')}={value}" for key, value in shared.items() if value is not None]
    words += [*["--no-encrypt"] * args.no_encrypt, *["-m"] * args.module, str(args.script), *args.arguments]
    commands, addresses = zip(*(_way_to(name, args, variables) for name in slots), strict=True)
    hosts = []
    for index, name in enumerate(slots):
        own = [f"--learners={learners[index]}", f"--first-place={sum(learners[:index])}"]
        request = Request(job, list(addresses), index, port, own + words, variables)
        hosts.append({"name": name, "learners": learners[index], "command": commands[index], "request": request})
    (folder := job_folder(job)).mkdir(0o700, parents=True)
    (folder / "secret").write_text(variables["DPSGD_SECRET"])
    (folder / PLAN).write_text(json.dumps({"hosts": hosts, "has_min_learners": bool(args.min_learners)}))
    meet = ",".join(str(options.Address(address, port)) for address in addresses[:2])
    say(f"job {job} has {sum(learners)} learner(s) of {ranks} rank(s). Ctrl-C saves and stops it")
    say(f"it trains on without this terminal. To watch or stop it then: {PROGRAM} --attach {job}")
    say(f"to list its learners: horovod-dpsgd status --meet {meet} --secret-file {folder / 'secret'}")
    return job


def _variables(named: list[str]) -> dict[str, str]:
    """Return the environment variables for all hosts. named: NAME or NAME=VALUE."""
    variables = {name: value for name, value in os.environ.items() if name.startswith("DPSGD_")}
    variables["PYTHONPATH"] = launching.environment().get("PYTHONPATH", "")
    for name, has_value, value in (word.partition("=") for word in named):
        if not has_value and name not in os.environ:
            raise UserError(f"-x {name}: this variable is not set")
        variables[name] = value if has_value else os.environ[name]
    return variables


def _way_to(name: str, args: argparse.Namespace, variables: dict[str, str]) -> tuple[list[str], str]:
    """Return the command that starts an agent on a host, and the host's address, which ~/.ssh/config may define."""
    agent = ["env", f"PYTHONPATH={variables['PYTHONPATH']}", sys.executable, "-m", "horovod_dpsgd.elastic.agent"]
    line = f"cd {shlex.quote(os.getcwd())} && exec {shlex.join(agent)}"
    if name in ("localhost", "127.0.0.1", socket.gethostname()):  # as under mpirun, this host needs no sshd
        return ["sh", "-c", line], name
    ssh = ["ssh", "-T", *(word for option in SSH_OPTIONS for word in ("-o", option))]
    ssh += ["-p", str(args.ssh_port)] if args.ssh_port else []
    ssh += ["-i", str(args.ssh_identity_file.absolute())] if args.ssh_identity_file else []
    settings = subprocess.run([*ssh, "-G", name], input="", capture_output=True, text=True, check=False).stdout
    addresses = (setting.split()[1] for setting in settings.splitlines() if setting.startswith("hostname "))
    return [*ssh, name, line], next(addresses, name.rpartition("@")[2])


class Host:
    """Keeps the connection to one host's agent, and prints that host's output.

    is_attached: whether the agent of the latest connection has answered. was_reached: whether any has.
    problem: why the host is lost, or None. retry_at: when to connect next, while there is no connection.
    """

    def __init__(self, name: str, learners: int, command: list[str], request: list[Any]) -> None:
        self.name, self.learners, self._command, self._request = name, learners, command, Request(*request)
        self.process: Any = None
        self.is_attached = self.was_reached = False
        self.problem: str | None = None
        self.retry_at, self._pause, self._offset = 0.0, 0.0, 0

    def connect(self, may_start: bool) -> None:
        self._errors, self._rest, self.is_attached = memory_files.create("ssh"), b"", False
        self._sent: dict[str, object] = {}
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": self._errors}
        self.process = launching.start(self._command, bufsize=0, start_new_session=True, **pipes)  # spared by Ctrl-C
        self.send(self._request._replace(offset=self._offset, may_start=may_start)._asdict())

    def send(self, message: dict[str, Any]) -> None:
        with suppress(BrokenPipeError):  # `read` reports it
            self.process.stdin.write(json.dumps(message).encode() + b"\n")

    def keep_told(self, subject: str, message: dict[str, Any]) -> None:
        """Send a command, unless it is the last one on its subject that this connection has carried."""
        if self._sent.get(subject) != message:
            self._sent[subject] = message
            self.send(message)

    def fileno(self) -> int:
        return int(self.process.stdout.fileno())

    def read(self) -> tuple[int, str] | None:
        """Print the lines that have arrived. If the connection has ended, return its exit status and last error."""
        data = os.read(self.fileno(), 2**16)
        lines = (self._rest + data).splitlines(keepends=True)
        self._rest = lines.pop() if data and not data.endswith((b"\n", b"\r")) else b""
        for line in lines:
            if self.is_attached:
                self._offset += len(line)
                write(1, b"[%s] %s\n" % (self.name.encode(), line.rstrip(b"\r\n")))
            elif line.startswith(ATTACHED.encode()):  # what comes before it is from the login shell
                if self.problem:
                    say(f"{self.name} is back")
                self._offset, self.is_attached, self.was_reached, self.problem = int(line.split()[-1]), True, True, None
        if data:
            return None
        with self.process as process, open(self._errors, errors="replace") as errors:
            status, self.process = process.wait(), None
            errors.seek(0)
            return CONNECTION_LOST if status < 0 else status, errors.read().strip().rpartition("\n")[2]

    def plan_retry(self, problem: str) -> None:
        if problem != self.problem:
            say(f"{self.name} is {'lost' if self.was_reached else 'unreachable'}, and is tried again: {problem}")
        has_lasted = self.is_attached and time.monotonic() > self.retry_at + LONGEST_PAUSE
        self._pause = FIRST_PAUSE if has_lasted else min(max(2 * self._pause, FIRST_PAUSE), LONGEST_PAUSE)
        self.problem, self.retry_at = problem, time.monotonic() + self._pause


class RemoteJob:
    """Supervises the hosts of a job from `create_job`, until it has ended or is stopped."""

    def __init__(self, name: str) -> None:
        if not (path := job_folder(name) / PLAN).is_file():
            raise UserError(f"no job {name} was started from this host: {path.parents[1]} lists those that were")
        plan = json.loads(path.read_text())
        self._name, self._has_min_learners = name, plan["has_min_learners"]
        self._hosts = [Host(**each) for each in plan["hosts"]]
        self._statuses: list[int] = []  # of the hosts that have ended for good
        self._stopped_by = signal.SIGTERM if path.with_name(STOPPED).exists() else 0

    @property
    def _is_ending(self) -> bool:
        return bool(self._stopped_by) or 0 in self._statuses

    def supervise(self, received: list[signal.Signals]) -> int:
        """Return the job's exit status. received: the signals that this process gets."""
        while self._hosts:
            while received:
                if (number := received.pop(0)) == signal.SIGINT == self._stopped_by:
                    return 128 + number
                self._follow_signal(number)
            for host in self._hosts:
                if not host.process and (self._is_ending or time.monotonic() >= host.retry_at):
                    host.connect(may_start=not self._is_ending)
            for host in (connected := [host for host in self._hosts if host.process]):
                self._instruct(host)
            for host in select.select(connected, [], [], POLL_INTERVAL)[0]:
                if end := host.read():
                    self._note_end(host, *end)
            if self._hosts and not self._is_ending and all(h.problem and not h.was_reached for h in self._hosts):
                say("no host is left that could be reached")
                return max([1, *self._statuses])
        if BAD_INPUT in self._statuses:  # learners also exit with it if the script that has ended first has left early
            return BAD_INPUT
        return 0 if 0 in self._statuses else 128 + self._stopped_by if self._stopped_by else self._statuses[0]

    def _follow_signal(self, number: signal.Signals) -> None:
        if number == signal.SIGUSR1:
            for host in filter(lambda host: host.process, self._hosts):
                host.send({"signal": number})
        elif not self._stopped_by:
            self._stopped_by = number
            say("waiting until all hosts have saved and stopped")
            try:
                (job_folder(self._name) / STOPPED).touch()
            except OSError as error:
                say(f"--attach would start this job again, because its stop cannot be recorded: {error}")

    def _instruct(self, host: Host) -> None:
        if self._stopped_by:
            host.keep_told("stop", {"signal": self._stopped_by})
        if 0 in self._statuses:
            host.keep_told("end", {"record": [records.JOB_ENDED]})
        if not self._has_min_learners:  # hosts start together, but do not wait for a lost one
            expected = sum(each.learners for each in self._hosts if each is host or not each.problem)
            host.keep_told("start", {"record": [records.MIN_LEARNERS, expected]})

    def _note_end(self, host: Host, status: int, error: str) -> None:
        is_lost = status == CONNECTION_LOST
        problem = error if error and (is_lost or not host.is_attached) else f"exit status {status}"
        if (is_lost or status in PREEMPTED) and not self._is_ending:
            return host.plan_retry(problem)
        self._hosts.remove(host)
        self._statuses.append(status if host.is_attached or is_lost else BAD_INPUT)
        if is_lost and host.was_reached:
            say(f"{host.name} cannot be reached. If it is still training, use {PROGRAM} --attach {self._name}")
        elif not host.is_attached and not is_lost:
            say(f"{host.name} cannot start: {problem}. All hosts need this directory and Python under the same paths")
        elif status and not self._is_ending:
            say(f"{host.name} has failed with status {status}, and is not started again")
