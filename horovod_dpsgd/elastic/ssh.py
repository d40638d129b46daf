"""Run commands on the hosts of a job: by ssh, or directly if a name stands for this host."""

import getpass
import re
import socket
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from horovod_dpsgd.elastic.agent import is_loopback, resolve
from horovod_dpsgd.job.elastic import options

OPTIONS = (
    "BatchMode=yes",
    "ConnectTimeout=15",
    "ServerAliveInterval=5",
    "ServerAliveCountMax=3",
    "ControlMaster=no",  # use the user's shared connection if there is one, but let nothing depend on ours
    "LogLevel=INFO",  # QUIET would hide why a login is refused
)
ACCEPT_NEW_KEY = "-oStrictHostKeyChecking=accept-new"
WITHOUT_MASTER = "-oControlPath=none"
# ssh has one exit status for all failures. Only its words tell a mistake from a host that is down
REFUSALS = re.compile(
    r"Could not resolve hostname|Name or service not known|Permission denied[ ,]+(\(|please)|authentication failures"
    r"|Host key .*(verification failed|has changed)|host key is known|Unable to negotiate|[Bb]ad (configuration|owner)"
)


class Route(NamedTuple):
    """The way to a host.

    Attributes:
        shell: The command that runs a line on the host, if that line is appended to it.
        address: The host's address, which may come from ~/.ssh/config.
    """

    shell: list[str]
    address: str

    @property
    def is_local(self) -> bool:
        return self.shell[0] != "ssh"


def route_to(name: str, port: int | None = None, identity_file: Path | None = None) -> Route:
    """Return the way to [USER@]HOST. As under horovodrun, this host needs no sshd. Raises OSError without ssh."""
    if name in ("localhost", "127.0.0.1", "::1", socket.gethostname()):
        return Route(["sh", "-c"], name)
    ssh = ["ssh", "-T", *(word for option in OPTIONS for word in ("-o", option))]
    ssh += ["-p", str(port)] if port else []
    ssh += ["-i", str(identity_file.absolute())] if identity_file else []
    settings, files = _read_settings(ssh, name)
    address = settings.get("hostname", name.rpartition("@")[2])
    is_direct = settings.get("port") == str(port or 22) and not settings.keys() & {"proxyjump", "proxycommand"}
    if is_direct and _is_this_host(address) and settings.get("user") == getpass.getuser():
        return Route(["sh", "-c"], address)
    # OpenSSH before 7.6 rejects the option, and then prints no settings
    if not _wants_known_key(settings, files) and _read_settings([*ssh, ACCEPT_NEW_KEY], name)[0]:
        ssh.append(ACCEPT_NEW_KEY)  # also in place of "no", which would accept a changed key
    return Route([*ssh, name], address)


def refusal(errors: str) -> str:
    """Return the lines of ssh's errors that say why trying again would not help, or "" if the host may be down."""
    return " ".join(line for line in errors.splitlines() if REFUSALS.search(line))


def _read_settings(ssh: list[str], name: str) -> tuple[dict[str, str], list[str]]:
    """Return the settings that ssh would use for a host, and the files that they come from."""
    done = subprocess.run([*ssh, "-v", "-G", name], input="", capture_output=True, errors="replace", check=False)
    settings = dict(re.findall(r"^(\w+) (.*)", done.stdout, re.MULTILINE))
    return settings, re.findall(r"Reading configuration data (.*)", done.stderr)


def _wants_known_key(settings: dict[str, str], files: list[str]) -> bool:
    checking = settings.get("stricthostkeychecking")
    if checking == "ask":  # this is also the default, so only the files show whether the user has chosen it
        for file in files:
            with suppress(OSError):  # it was a pipe
                if re.search(rb"(?im)^\s*StrictHostKeyChecking\W+ask", Path(file).read_bytes()):
                    return True
    return checking == "true"


def _is_this_host(name: str) -> bool:
    address = resolve(name)
    if is_loopback(address):  # on Debian this host's full name; other names there lead to tunnels or containers
        return name.partition(".")[0] == socket.gethostname().partition(".")[0]
    return address is not None and options.is_own(address)
