"""Emulate two or more hosts on one machine by Linux namespaces, to launch real multi-host jobs.

    from benchmarks.measurements.two_hosts.netns import run_on_host1, why_not
    if (reason := why_not()): pytest.skip(reason)
    done = run_on_host1(["horovodrun", "-np", "4", "-H", "host1:2,host2:2", sys.executable, "train.py"], timeout=120)

Each call creates a new world. In it host1, host2 and so on have their own names, networks, shared memory and IPC, and
equal parts of the cores (more hosts than cores share them). A switch connects them by cables, optionally with a rate
limit. `ssh` starts commands on another host with a minimal environment. It is the real ssh, with an sshd on each host,
if the user is root and sshd is installed; otherwise, or with TWO_HOSTS_SSH=fake, a script replaces it. The hosts share
the file system, as on a cluster with a network file system. The world ends with the command: no process, interface or
mount remains. Worlds do not see each other.

This needs root, or unprivileged user namespaces.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path

from benchmarks.measurements.harness.mpi import mpirun_on

_HERE = Path(__file__).resolve().parent
_PROGRAMS = ("setpriv", "unshare", "nsenter", "taskset", "ip", "hostname")


def mpirun(learners: int, rate: str, hosts: int = 2) -> list[str]:
    """Return the words that start learners on emulated hosts, equally many on each.

    Args:
        rate: As for `run_on_host1`.
    """
    world = [sys.executable, "-m", "benchmarks.measurements.two_hosts", "--rate", rate]
    slots = ",".join(f"host{number}:{learners // hosts}" for number in range(1, hosts + 1))
    return [*world, *(["--hosts", str(hosts)] if hosts > 2 else []), *mpirun_on(slots, learners)]


@cache
def why_not() -> str | None:
    """Return None if two hosts can be emulated here, else the reason in one line, as for pytest.skip."""
    missing = [name for name in _PROGRAMS if shutil.which(name, path=_path()) is None]
    if missing:
        return f"two hosts cannot be emulated: no {', '.join(missing)} on PATH (util-linux, iproute2)"
    try:
        trial = run_on_host1(["sh", "-c", "test $(hostname) = host1 && test $(ssh host2 hostname) = host2"], timeout=30)
    except subprocess.TimeoutExpired:
        return "two hosts cannot be emulated: the network between them does not come up"
    if trial.returncode != 0:
        return "two hosts cannot be emulated: " + (trial.stderr.strip().splitlines() or ["no reason given"])[-1]
    return None


def run_on_host1(
    cmd: Sequence[str],
    timeout: float,
    *,
    rate: str | None = None,
    hosts: int = 2,
    env: Mapping[str, str] | None = None,
    cwd: str | os.PathLike[str] | None = None,
    capture: bool = True,
) -> subprocess.CompletedProcess[str]:
    """Run `cmd` on host1, as a user logged in there, and return its status and text output.

    Raises subprocess.TimeoutExpired after `timeout` seconds, when everything in the world has been killed.

    Args:
        rate: Limit of each cable in each direction, as for `tc` ("1gbit"); needs the kernel's tbf. See world.sh.
        hosts: How many there are.
        env: Added to this process's environment. HOME is a temporary folder, because horovodrun keeps the results of
            its network checks in ~/.horovod for an hour, and they would be those of another world. XDG_CACHE_HOME is
            unchanged.
        capture: If False, the output goes to the terminal and is not returned.
    """
    with tempfile.TemporaryDirectory(prefix="two-hosts-") as scratch:
        variables = _environment(scratch) | dict(env or {})
        # ssh does not pass XDG_CACHE_HOME on, and a host has no internet from which to fill a cache of its own
        cache = Path(variables["XDG_CACHE_HOME"])
        if cache.is_dir():
            Path(scratch, ".cache").symlink_to(cache.absolute())
        words = [*_new_world(), "sh", str(_HERE / "world.sh"), scratch, rate or "-", sshd() or "-", _cores(hosts), *cmd]
        output = subprocess.PIPE if capture else None
        with subprocess.Popen(
            words, env=variables, cwd=cwd, stdin=subprocess.DEVNULL, stdout=output, stderr=output, text=True
        ) as world:
            try:
                stdout, stderr = world.communicate(timeout=timeout)
            except BaseException:
                _end(world)
                raise
        return subprocess.CompletedProcess(words, world.returncode, stdout, stderr)


def _end(world: subprocess.Popen[str]) -> None:
    """Kill all processes of a world, and return when they are gone.

    The kernel ends process 1 of a world last, and `unshare` waits for that. Killing `unshare` would skip this wait.
    """
    with suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
        for child in Path(f"/proc/{world.pid}/task/{world.pid}/children").read_text().split():
            os.kill(int(child), signal.SIGKILL)
            world.wait()
    world.kill()  # if it has no child yet
    world.wait()


def on_host(name: str) -> list[str]:
    """In a world, return the words that run a command on a host. Unlike ssh they keep the environment and the pid."""
    holders = dict(line.split()[:2] for line in (Path.home() / "started").read_text().splitlines())
    return ["nsenter", "--target", holders[name], "--mount", "--uts", "--ipc", "--net", f"--wd={os.getcwd()}", "--"]


def sshd() -> str | None:
    """Return the path of the ssh server for the hosts; None if a script replaces ssh."""
    if os.geteuid() != 0 or os.environ.get("TWO_HOSTS_SSH") == "fake":
        return None
    tools = [shutil.which(name, path=_path()) for name in ("sshd", "ssh", "ssh-keygen")]
    return tools[0] if all(tools) else None


def _cores(hosts: int) -> str:
    """Return the cores of each host, for `taskset`, with spaces between the hosts.

    They are separate if there are enough, so that learners that spin while they wait do not slow down another host.
    """
    cores = sorted(os.sched_getaffinity(0))
    size = max(1, len(cores) // hosts)
    return " ".join(",".join(str(cores[(host * size + i) % len(cores)]) for i in range(size)) for host in range(hosts))


def _new_world() -> list[str]:
    """Return the command that starts process 1 of a world, whose end kills all other processes of it."""
    as_root = [] if os.geteuid() == 0 else ["--user", "--map-root-user"]
    die_with_us = ["setpriv", "--pdeathsig", "KILL"]  # also if this process is killed
    return [*die_with_us, "unshare", *as_root, "--pid", "--fork", "--kill-child", "--mount", "--mount-proc", "--net"]


def _environment(home: str) -> dict[str, str]:
    cache_home = os.environ.get("XDG_CACHE_HOME", os.path.expanduser("~/.cache"))
    return {
        **os.environ,
        "PATH": _path(),
        "HOME": home,
        "XDG_CACHE_HOME": cache_home,
        # mpirun refuses root unless told twice; inside a world everybody is root
        "OMPI_ALLOW_RUN_AS_ROOT": "1",
        "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
        # Open MPI would bind the learners of both hosts to the first cores of the machine
        "PRTE_MCA_hwloc_default_binding_policy": "none",
        # the hosts share a kernel, so UCX, MPICH's default, would use its memory instead of the network
        "UCX_TLS": "tcp,self",
    }


def _path() -> str:
    return os.environ.get("PATH", "") + ":/usr/sbin:/sbin"  # where ip and tc are, which is not on most users' PATH
