"""Plan a job for `horovod-dpsgd elastic -H`: check its hosts, and save how to start each of them."""

import argparse
import json
import math
import os
import re
import secrets
import shlex
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from horovod_dpsgd.elastic import ssh
from horovod_dpsgd.elastic.agent import (
    CONNECTION_LOST,
    SECRET,
    VARIABLES,
    LaunchRequest,
    is_loopback,
    job_folder,
    resolve,
)
from horovod_dpsgd.elastic.output import PROGRAM, say
from horovod_dpsgd.errors import MachineError, UserError
from horovod_dpsgd.job.elastic import options
from horovod_dpsgd.system import launching

PLAN = "plan.json"  # in the job's folder
FIRST_CONTACT_TIMEOUT = 20.0  # seconds, after which a host counts as down
SAME_PATHS = "All hosts need this directory and Python under the same paths"
GPU_CHOICE = re.compile(r".*(CUDA|HIP|ROCR)_VISIBLE_DEVICES")
NOT_FORWARDED = re.compile(
    rf"{GPU_CHOICE.pattern}|BASH_FUNC_.*|OLDPWD|_HOROVOD_SECRET_KEY"  # as under horovodrun
    r"|HOSTNAME|HOME|USER|LOGNAME|DISPLAY|KRB5CCNAME|XDG_RUNTIME_DIR|(SSH|DBUS|XDG_SESSION)_.*"  # of this login only
)
# Python may not start without these. They go on the command line, where other users can see them
STARTUP_VARIABLES = ("PATH", "LD_LIBRARY_PATH", "LD_PRELOAD", "PYTHONPATH", "PYTHONHOME", "PYTHONUSERBASE")


def create_job(args: argparse.Namespace, port: int) -> str:
    """Save how to start each host, in a folder that only the user can read. Returns the job's name.

    Raises UserError before anything is started or saved.
    """
    slots: dict[str, int] = args.hosts
    ranks = args.ranks_per_learner or (math.gcd(*slots.values()) if len(slots) > 1 else 1)
    uneven = [name for name in slots if slots[name] % ranks]
    if uneven:
        raise UserError(f"--ranks-per-learner {ranks} does not divide the {slots[uneven[0]]} slots of {uneven[0]}")
    learners = {name: number // ranks for name, number in slots.items()}
    places = sum(learners.values())
    job = time.strftime("%m%d-%H%M-") + secrets.token_hex(3)
    needed = max(args.min_learners or places, args.quorum or 1)
    if needed > places:
        raise UserError(f"{needed} learners do not fit into {places} places: a learner has {ranks} rank(s)")
    variables = _forwarded_variables(args.variables)
    variables["DPSGD_SECRET"] = options.read_secret(args.secret_file) or secrets.token_hex()
    routes = {name: ssh.route_to(name, args.ssh_port, args.ssh_identity_file) for name in slots}
    commands = {name: [*route.shell, _agent_line(variables)] for name, route in routes.items()}
    _check_hosts(commands, learners, needed)

    shared = {key: getattr(args, key) for key in ("quorum", "silence", "max_restarts", "grace", "events")}
    shared |= {"job": job, "places": places, "ranks_per_learner": ranks, "min_learners": args.min_learners or places}
    shared["ports"] = args.ports and f"{args.ports[0]}-{args.ports[-1]}"
    words = [f"--{key.replace('_', '-')}={value}" for key, value in shared.items() if value is not None]
    if args.no_encrypt:
        words.append("--no-encrypt")
    if args.module:
        words.append("-m")
    words += [args.script, *args.arguments]
    gpus = {name: value for name, value in os.environ.items() if GPU_CHOICE.fullmatch(name) and name not in variables}
    addresses = _addresses(list(routes.values()), port)
    hosts = []
    named = [word.partition("=")[0] for word in args.variables]
    for index, name in enumerate(slots):
        own = [f"--learners={learners[name]}", f"--first-place={sum(list(learners.values())[:index])}"]
        own_variables = gpus if routes[name].is_local else {}
        request = LaunchRequest(job, addresses, index, port, own + words, own_variables, named=named)
        hosts.append({"name": name, "learners": learners[name], "command": commands[name], "request": request})
    folder = job_folder(job)
    folder.mkdir(0o700, parents=True)
    (folder / SECRET).write_text(variables["DPSGD_SECRET"])
    (folder / VARIABLES).write_text(json.dumps(variables))
    plan = {"hosts": hosts, "has_min_learners": bool(args.min_learners), "needed": needed}
    (folder / PLAN).write_text(json.dumps(plan))

    meet = ",".join(str(options.Address(address, port)) for address in addresses[:2])
    say(f"job {job} has {places} learner(s) of {ranks} rank(s). Ctrl-C saves and stops it")
    say(f"it trains on without this terminal. To watch or stop it then: {PROGRAM} --attach {job}")
    say(f"to list its learners: horovod-dpsgd status --meet {meet} --secret-file {folder / SECRET}")
    if not all(route.is_local for route in routes.values()):
        for name, value in gpus.items():
            say(f"{name}={value} applies only to this host. To set it on all hosts, pass -x {name}")
    return job


def _forwarded_variables(named: list[str]) -> dict[str, str]:
    """Return the environment variables for all hosts.

    Args:
        named: The values of -x, each NAME or NAME=VALUE.
    """
    variables = {name: value for name, value in os.environ.items() if not NOT_FORWARDED.fullmatch(name)}
    variables["PYTHONPATH"] = launching.environment().get("PYTHONPATH", "")
    for name, has_value, value in (word.partition("=") for word in named):
        if not has_value and name not in os.environ:
            raise UserError(f"-x {name}: this variable is not set")
        variables[name] = value if has_value else os.environ[name]
    return variables


def _agent_line(variables: dict[str, str]) -> str:
    paths = [f"{name}={variables[name]}" for name in STARTUP_VARIABLES if name in variables]
    agent = ["env", *paths, sys.executable, "-m", "horovod_dpsgd.elastic.agent"]
    return f"cd {shlex.quote(os.getcwd())} && exec {shlex.join(agent)}"


def _check_hosts(commands: dict[str, list[str]], learners: dict[str, int], needed: int) -> None:
    """Raise MachineError if fewer than `needed` learners are on hosts that work, or that may only be down."""
    with ThreadPoolExecutor(len(commands)) as pool:
        results = zip(commands, pool.map(_why_unusable, commands.values()), strict=True)
    problems = {name: problem for name, problem in results if problem}
    left = sum(number for name, number in learners.items() if name not in problems)
    if left < needed:
        advice = f" (--min-learners {left} allows a start without {', '.join(problems)})" if left else ""
        raise MachineError("; ".join(f"{name} {problem}" for name, problem in problems.items()) + advice)


def _why_unusable(command: list[str]) -> str | None:
    """Run an agent without a request, which starts nothing. A host that is down is not unusable."""
    try:
        done = subprocess.run(
            command, input="", capture_output=True, errors="replace", timeout=FIRST_CONTACT_TIMEOUT, check=False
        )
    except subprocess.TimeoutExpired:
        return None
    if done.returncode == CONNECTION_LOST:
        refusal = ssh.refusal(done.stderr)
        return f"cannot be used: {refusal}" if refusal else None
    last_line = done.stderr.strip().rpartition("\n")[2]
    return f"cannot start: {last_line}. {SAME_PATHS}" if done.returncode > 0 else None


def _addresses(routes: list[ssh.Route], port: int) -> list[str]:
    """Return the address of each host. This host's is the one that reaches the others, whatever its name is."""
    remote = [route.address for route in routes if not route.is_local and not is_loopback(resolve(route.address))]
    own = None
    if remote:
        with suppress(MachineError):  # only ssh reaches them, as through a jump host
            own = options.own_address([options.Address(address, port) for address in remote], None)
    return [own if own and route.is_local else route.address for route in routes]
