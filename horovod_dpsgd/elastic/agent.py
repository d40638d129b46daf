"""The program that ssh runs on each host for `horovod-dpsgd elastic -H`. It connects `remote` to the host's launcher.

The launcher runs in a session of its own and writes to a log file, so it outlives the connection. The next agent finds
it again by a locked state file, which afterwards holds its exit status.

The standard input has a `LaunchRequest` and then commands, as JSON lines. The standard output has a line that begins
with `ATTACHED`, and then the log. The standard error has heartbeats. The exit status is the launcher's.
"""

import fcntl
import ipaddress
import json
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from horovod_dpsgd.elastic.output import say, write
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job.elastic import options, records
from horovod_dpsgd.system import launching, login
from horovod_dpsgd.terminal.command_line import give_up

ATTACHED = "horovod-dpsgd: attached at byte "
CONNECTION_LOST = 255  # the exit status of ssh
PREEMPTED = (128 + signal.SIGKILL, 128 + signal.SIGTERM, options.CUT_OFF)  # after these a launcher is started again
STATE_BYTES = 128  # the state is overwritten in place, which a full disk allows
RENDEZVOUS_HOSTS = 4  # the number of other hosts that a new learner asks for the job
POLL_INTERVAL = 0.1  # seconds
HEARTBEAT_INTERVAL = 2.0  # seconds. Through a shared connection (ControlMaster) ssh sends no keep-alives of its own
STARTING = b"\0"  # the heartbeat before a learner of this host has begun to train
TRAINING = b"\1"  # the heartbeat from then on
# in the job's folder on the host that has started it
SECRET = "secret"
VARIABLES = "variables.json"
# These differ between any two shells
SHELL_VARIABLES = re.compile(r"_|PWD|SHLVL|SHELL|TERM|MAIL|PS1|LS_COLORS|LANG|LC_.*")


class LaunchRequest(NamedTuple):
    """Tells an agent which launcher to attach to, and how to start it if it is not running.

    Attributes:
        addresses: The addresses of all hosts.
        position: This host's index among them.
        port: The port of the rendezvous.
        offset: The bytes of the log that have been shown already.
        named: The variables of -x, which replace a host's own values without a message.
    """

    job: str
    addresses: list[str]
    position: int
    port: int
    arguments: list[str]
    variables: dict[str, str]
    offset: int = 0
    may_start: bool = True
    named: Sequence[str] = ()


def job_folder(job: str) -> Path:
    """Return the folder of a job's logs and state on this host."""
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state", "horovod_dpsgd", job)


def delete_secrets(job: str) -> None:
    """Delete the job's secret and its forwarded variables, which may hold tokens. No host can be started afterwards."""
    for name in (VARIABLES, SECRET):
        try:
            (job_folder(job) / name).unlink(missing_ok=True)
        except OSError as error:
            say(f"{error.filename} holds secrets, and cannot be deleted: {error.strerror}")


def main() -> int:
    line = sys.stdin.readline()
    if not line:  # a check that this host can run an agent
        return 0
    request = LaunchRequest(**json.loads(line))
    try:
        folder = job_folder(request.job)
        folder.mkdir(0o700, parents=True, exist_ok=True)
        state = os.open(folder / f"host-{request.position}.state", os.O_RDWR | os.O_CREAT, 0o600)
        log = folder / f"host-{request.position}.log"
        log.touch()
        if request.may_start and _exit_status(state) in PREEMPTED:
            _start_detached(request, state, log)
    except (OSError, MachineError) as error:
        give_up(error, "horovod-dpsgd elastic")
    threading.Thread(target=_obey, args=[state], daemon=True).start()
    with log.open("rb") as file:
        offset = file.seek(request.offset if request.offset <= log.stat().st_size else 0)  # the disk may be a new one
        print(f"\n{ATTACHED}{offset}", flush=True)
        threading.Thread(target=_send_heartbeats, args=[state], daemon=True).start()
        status = None
        while status is None:
            time.sleep(POLL_INTERVAL)
            status = _exit_status(state)
            sys.stdout.buffer.write(file.read())
            sys.stdout.flush()
    return 1 if status == CONNECTION_LOST else status


def _obey(state: int) -> None:
    for command in map(json.loads, sys.stdin):
        if _exit_status(state) is None and "pid" in (launcher := _read(state)):
            with suppress(ProcessLookupError, FileNotFoundError):  # it has just ended
                if "signal" in command:
                    os.kill(launcher["pid"], command["signal"])
                else:
                    records.Record.new(launcher["records"]).set(*command["record"])
    os._exit(CONNECTION_LOST)


def _send_heartbeats(state: int) -> None:
    while True:
        has_begun = records.Record.new(_read(state).get("records", "")).of_all(records.HAS_STATE)
        write(2, TRAINING if has_begun else STARTING)
        time.sleep(HEARTBEAT_INTERVAL)


def _exit_status(state: int) -> int | None:
    """Return the launcher's exit status, or None while it runs. One that has left none counts as killed."""
    try:
        os.lockf(state, os.F_TEST, 0)
    except BlockingIOError, PermissionError:
        return None
    return int(_read(state).get("status", 128 + signal.SIGKILL))


def _read(state: int) -> Any:
    return json.loads(os.pread(state, STATE_BYTES, 0).strip(b"\0") or "{}")  # a power failure may leave zeros


def _write(state: int, **values: object) -> None:
    os.pwrite(state, json.dumps(values).encode().ljust(STATE_BYTES), 0)


def _start_detached(request: LaunchRequest, state: int, log: Path) -> None:
    """Fork a process that runs the launcher and holds the lock. Returns when it has started."""
    command = [sys.executable, "-m", "horovod_dpsgd.elastic", *network_options(request), *request.arguments]
    started, starting = os.pipe()
    if os.fork():
        os.close(starting)
        os.read(started, 1)
        return
    os.setsid()
    fcntl.lockf(state, fcntl.LOCK_EX | fcntl.LOCK_NB)
    _write(state, status=1)
    with log.open("ab") as file:
        for descriptor in range(3):  # sshd keeps a connection open for as long as its pipes are
            os.dup2(file.fileno(), descriptor)
    # A host that shuts down sends SIGTERM to all processes, and the launcher must have time to save
    signal.signal(signal.SIGTERM, lambda _number, _frame: None)
    request = _without_foreign_folders(request)
    _report_replaced_variables(request)
    environment = os.environ | request.variables | {records.FILE_VARIABLE: (path := records.create_file())}
    launcher = launching.start(command, [signal.SIGUSR1], env=environment, stdin=subprocess.DEVNULL)
    _write(state, pid=launcher.pid, records=path)
    os.close(starting)
    status = launcher.wait()
    if status == 0:  # the job has ended, and the command that has started it may be gone
        delete_secrets(request.job)
    _write(state, status=status if status >= 0 else 128 - status)
    os._exit(0)


def _without_foreign_folders(request: LaunchRequest) -> LaunchRequest:
    """Drop the forwarded variables that name a folder which this host cannot use, except those of -x."""
    unnamed = {name: value for name, value in request.variables.items() if name not in request.named}
    variables = dict(request.variables)
    for name in login.foreign(unnamed, os.environ):
        say(login.unusable(name, variables.pop(name)))
    return request._replace(variables=variables)


def _report_replaced_variables(request: LaunchRequest) -> None:
    """Name the variables that this host's login sets to other values. The values may be tokens, and are not shown."""
    differing = (name for name, value in request.variables.items() if os.environ.get(name, value) != value)
    names = sorted(name for name in differing if name not in request.named and not SHELL_VARIABLES.fullmatch(name))
    if names:
        say(
            f"forwarded variables replace this host's own {', '.join(names)}. To keep the host's value, start the job "
            f"with `env -u {names[0]}`. To confirm the forwarded one, pass -x {names[0]}"
        )


def network_options(request: LaunchRequest) -> list[str]:
    """Return the options by which this host's learners meet the others. Raises MachineError if it has no address.

    A name may mean something else on each host: Debian resolves a host's own to 127.0.1.1, and a cloud's public address
    is on none of its interfaces.
    """
    name = request.addresses[request.position]
    others = [other for other in request.addresses if other != name and not is_loopback(resolve(other))]
    meet = [options.Address(other, request.port) for other in others[:RENDEZVOUS_HOSTS]]
    own = options.own_address([*meet, options.Address(name, request.port)], None)
    public = resolve(name)
    is_behind_nat = public and not options.is_own(public)
    words = [f"--meet={','.join(map(str, [*meet, options.Address(own, request.port)]))}"]
    return [*words, f"--advertise={public}"] if is_behind_nat else words


def resolve(name: str) -> str | None:
    """Return the IP address of a name, or None if it has none."""
    try:
        return str(min(socket.getaddrinfo(name, None))[4][0])  # IPv4 comes first
    except socket.gaierror, UnicodeError:
        return None


def is_loopback(address: str | None) -> bool:
    return address is not None and ipaddress.ip_address(address).is_loopback


if __name__ == "__main__":
    os._exit(main())  # a normal exit would abort, because the other thread holds the lock of the standard input
