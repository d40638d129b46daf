"""Start and watch the launchers of all hosts by ssh, for `horovod-dpsgd elastic -H`.

The job does not depend on this process. Without it, lost hosts are not started again until `--attach`.
"""

import json
import os
import select
import signal
import subprocess
import time
from contextlib import suppress
from typing import Any

from horovod_dpsgd.elastic import agent, ssh
from horovod_dpsgd.elastic.agent import ATTACHED, CONNECTION_LOST, POLL_INTERVAL, PREEMPTED, LaunchRequest, job_folder
from horovod_dpsgd.elastic.output import PROGRAM, say, write
from horovod_dpsgd.elastic.plan import PLAN, SAME_PATHS
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.job.elastic import records
from horovod_dpsgd.system import launching, memory_files
from horovod_dpsgd.terminal.command_line import BAD_INPUT, DIVERGED

STOPPED = "stopped"  # a file in the job's folder
# Seconds between two attempts to reach a host
FIRST_PAUSE = 1.0
LONGEST_PAUSE = 15.0
SILENCE = 20.0  # seconds without a heartbeat, after which a host is lost
LOGIN_TIMEOUT = 60.0  # seconds until the first heartbeat. Python starts slowly from a network file system
REFUSAL_GRACE = 10.0  # seconds from one host's refusal to the stop, in which the others can print their own reasons


class Host:
    """Keeps the connection to one host's agent, and prints that host's output.

    Attributes:
        is_attached: Whether the agent of the latest connection has answered.
        was_reached: Whether any has.
        has_begun: Whether one of its learners has trained.
        problem: Why the host is lost, or None.
        retry_at: When to connect next, while there is no connection.
    """

    def __init__(self, name: str, learners: int, command: list[str], request: list[Any]) -> None:
        self.name = name
        self.learners = learners
        self._command = command
        self.request = LaunchRequest(*request)
        self.process: Any = None
        self.is_attached = self.was_reached = self.has_begun = self._avoids_master = False
        self.problem: str | None = None
        self.retry_at = 0.0
        self._pause = 0.0
        self._offset = 0

    def connect(self, variables: dict[str, str] | None) -> None:
        """Start an agent.

        Args:
            variables: The environment for a new launcher, or None if none may be started.
        """
        self._errors = memory_files.create("ssh")
        self._rest = b""
        self.is_attached = False
        self._sent: dict[str, object] = {}
        self._unsent = b""
        self._errors_seen = 0
        self._heard_at = time.monotonic()
        command = ["ssh", ssh.WITHOUT_MASTER, *self._command[1:]] if self._avoids_master else self._command
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": self._errors}
        self.process = launching.start(command, bufsize=0, start_new_session=True, **pipes)  # spared by Ctrl-C
        os.set_blocking(self.process.stdin.fileno(), False)  # a large environment does not fit into the pipe
        request = self.request._replace(offset=self._offset, may_start=variables is not None)
        self.send(request._replace(variables=request.variables | (variables or {}))._asdict())

    def send(self, message: dict[str, Any]) -> None:
        self._unsent += json.dumps(message).encode() + b"\n"

    def flush(self) -> None:
        """Write as much of the messages as the connection takes now."""
        with suppress(BrokenPipeError):  # `read` reports it
            self._unsent = self._unsent[self.process.stdin.write(self._unsent) or 0 :]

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
                self._offset = int(line.split()[-1])
                self.is_attached = True
                self.was_reached = True
                self.problem = None
        return None if data else self._close()

    def check_heartbeat(self, has_output: bool) -> tuple[int, str] | None:
        """End the connection if the agent has become silent, and then return the same as `read`."""
        news = os.pread(self._errors, 2**20, self._errors_seen)
        self._errors_seen += len(news)
        self.has_begun |= agent.TRAINING in news
        if news or has_output:
            self._heard_at = time.monotonic()
        limit = SILENCE if self.is_attached else LOGIN_TIMEOUT
        if self._command[0] != "ssh" or time.monotonic() < self._heard_at + limit:
            return None
        self.process.kill()
        self._close()
        self._avoids_master = True  # a shared connection may hang for many minutes after the host is back
        return CONNECTION_LOST, f"no answer for {limit:g} s"

    def _close(self) -> tuple[int, str]:
        with self.process as process, open(self._errors, "rb") as file:
            status = process.wait()
            self.process = None
            file.seek(0)
            errors = file.read().translate(None, agent.STARTING + agent.TRAINING).decode(errors="replace")
        refusal = ssh.refusal(errors)
        if refusal:
            self._avoids_master = False  # with two-factor logins it is the only way in
        return CONNECTION_LOST if status < 0 else status, refusal or errors.strip().rpartition("\n")[2]

    def plan_retry(self, problem: str) -> None:
        if problem != self.problem:
            say(f"{self.name} is {'lost' if self.was_reached else 'unreachable'}, and is tried again: {problem}")
        has_lasted = self.is_attached and time.monotonic() > self.retry_at + LONGEST_PAUSE
        self._pause = FIRST_PAUSE if has_lasted else min(max(2 * self._pause, FIRST_PAUSE), LONGEST_PAUSE)
        self.problem = problem
        self.retry_at = time.monotonic() + self._pause


class RemoteJob:
    """Supervises the hosts of a job from `plan.create_job`, until it has ended or is stopped.

    Args:
        is_new: Whether this process has created the job. Others may supervise it at the same time, by `--attach`.
    """

    def __init__(self, name: str, is_new: bool = False) -> None:
        self._name = name
        self._folder = job_folder(name)
        self._is_new = is_new
        if not (self._folder / PLAN).is_file():
            raise UserError(f"no job {name} was started from this host: {self._folder.parent} lists those that were")
        self._plan = json.loads((self._folder / PLAN).read_text())
        self._hosts = [Host(**each) for each in self._plan["hosts"]]
        self._statuses: list[int] = []  # of the hosts that have ended for good
        self._missing: dict[str, str] = {}  # those of them that have not reached the job's end, and why
        self._stopped_by = 0
        self._has_begun = False
        self._refused_at: float | None = None  # when a host that the job needs has refused its input
        # Up to version 0.5 the plan itself held the variables
        self._variables: dict[str, str] | None = {} if "DPSGD_SECRET" in self._hosts[0].request.variables else None
        with suppress(FileNotFoundError):  # the job has ended
            self._variables = json.loads((self._folder / agent.VARIABLES).read_text())
        self._notice_stop()

    @property
    def _is_ending(self) -> bool:
        has_result = 0 in self._statuses or DIVERGED in self._statuses
        return bool(self._stopped_by) or has_result or self._variables is None

    def supervise(self, received: list[signal.Signals]) -> int:
        """Return the job's exit status.

        Args:
            received: The signals that this process gets.
        """
        while self._hosts:
            while received:
                number = received.pop(0)
                if number == signal.SIGINT == self._stopped_by:
                    return 128 + number
                self._follow_signal(number)
            self._call_off_refused_start()
            self._poll_hosts()
            if self._hosts and not self._is_ending and all(h.problem and not h.was_reached for h in self._hosts):
                say("no host is left that could be reached")
                if self._is_new:  # else the job may be training where this host cannot reach it
                    agent.delete_secrets(self._name)
                return max([1, *self._statuses])
        agent.delete_secrets(self._name)
        if 0 in self._statuses and not self._stopped_by:
            for name, problem in self._missing.items():
                say(f"the job has ended without {name}: {problem}")
        if BAD_INPUT in self._statuses:  # learners also exit with it if the script that has ended first has left early
            return BAD_INPUT
        if DIVERGED in self._statuses:
            return DIVERGED
        if 0 in self._statuses:
            return 0
        if self._stopped_by:
            return 128 + self._stopped_by
        return self._statuses[0]

    def _poll_hosts(self) -> None:
        for host in self._hosts:
            if not host.process and (self._is_ending or time.monotonic() >= host.retry_at):
                host.connect(None if self._is_ending else self._variables)
        connected = [host for host in self._hosts if host.process]
        for host in connected:
            self._instruct(host)
        readable = select.select(connected, [], [], POLL_INTERVAL)[0]
        self._notice_stop()  # before a host's end is taken for a preemption
        # Silence is judged first, because printing may block for any time
        ends = {host: host.check_heartbeat(host in readable) for host in connected}
        ends |= {host: host.read() for host in readable}
        self._has_begun |= any(host.has_begun for host in connected)
        for host, end in ends.items():
            if end:
                self._note_end(host, *end)

    def _follow_signal(self, number: signal.Signals) -> None:
        if number == signal.SIGUSR1:
            for host in filter(lambda host: host.process, self._hosts):
                host.send({"signal": number})
        elif not self._stopped_by:
            self._stop(number)

    def _stop(self, number: signal.Signals) -> None:
        self._stopped_by = number
        say("waiting until all hosts have saved and stopped")
        try:
            (self._folder / STOPPED).touch()
        except OSError as error:
            say(f"other commands that watch this job may start it again, because its stop cannot be recorded: {error}")
        agent.delete_secrets(self._name)

    def _notice_stop(self) -> None:
        if not self._stopped_by and os.path.exists(self._folder / STOPPED):
            self._stopped_by = signal.SIGTERM

    def _instruct(self, host: Host) -> None:
        if self._stopped_by:
            host.keep_told("stop", {"signal": self._stopped_by})
        if 0 in self._statuses:
            host.keep_told("end", {"record": [records.JOB_ENDED]})
        # Hosts start together, but do not wait for a lost one
        if not self._plan["has_min_learners"] and (self._has_begun or not self._refused_at):
            expected = sum(each.learners for each in self._hosts if each is host or not each.problem)
            host.keep_told("start", {"record": [records.MIN_LEARNERS, expected]})
        host.flush()

    def _note_end(self, host: Host, status: int, error: str) -> None:
        is_lost = status == CONNECTION_LOST
        problem = error if error and (is_lost or not host.is_attached) else f"exit status {status}"
        if (is_lost or status in PREEMPTED) and not self._is_ending:
            return host.plan_retry(problem)
        self._hosts.remove(host)
        self._statuses.append(status if host.is_attached or is_lost else BAD_INPUT)
        if status:
            self._missing[host.name] = problem
        if is_lost and host.was_reached:
            say(f"{host.name} cannot be reached. If it is still training, use {PROGRAM} --attach {self._name}")
        elif not host.is_attached and not is_lost:
            say(f"{host.name} cannot start: {problem}. {SAME_PATHS}")
        elif status and not self._is_ending:
            say(f"{host.name} has failed with status {status}, and is not started again")
        if status == BAD_INPUT and self._is_new and sum(each.learners for each in self._hosts) < self._plan["needed"]:
            self._refused_at = self._refused_at or time.monotonic()

    def _call_off_refused_start(self) -> None:
        """A host that has refused its input may hold the only copy of the run, which the others would begin anew."""
        is_due = self._refused_at and time.monotonic() > self._refused_at + REFUSAL_GRACE
        if is_due and not self._has_begun and not self._is_ending:
            say(f"the job does not begin without {', '.join(self._missing)}, unless --min-learners allows that")
            self._stop(signal.SIGTERM)
