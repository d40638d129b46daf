"""Run Horovod's launcher, and name the remedy where it would end in a traceback. It takes horovodrun's arguments."""

import os
import pwd
import re
import sys
from argparse import Namespace
from pathlib import Path
from typing import NoReturn

from horovod.runner import launch
from horovod.runner.common.util import env, hosts
from horovod.runner.util import lsf, network, remote

from horovodrun_checks import ports

NO_LOGIN = "could not connect to some hosts via ssh"  # Horovod's RuntimeError, which follows ssh's own message
LOGIN_ADVICE = "`ssh HOST` must work without a password: put the host's User, Port and IdentityFile into ~/.ssh/config"


def run_commandline() -> None:
    args = launch.parse_args()
    _check_ports(_host_names(args), args)
    _keep_login_here()
    try:
        launch.run_commandline()
    except RuntimeError as error:
        if str(error) != NO_LOGIN:
            raise
        _give_up(f"{NO_LOGIN}. {LOGIN_ADVICE}")


def _give_up(reason: object) -> NoReturn:
    """Exit with status 1, as after Horovod's traceback: `restart` must try again after an outage."""
    sys.exit(f"horovodrun: error: {reason}")


def _host_names(args: Namespace) -> list[str]:
    """Return the hosts that the command names. Exits if Horovod cannot read them."""
    try:
        if args.hosts:
            _refuse_user_names(args.hosts)
            listed = args.hosts
        elif args.hostfile:
            _refuse_user_names(re.sub("#.*", "", Path(args.hostfile).read_text()))
            listed = hosts.parse_host_files(args.hostfile)
        else:
            return []
        names, _ = hosts.parse_hosts_and_slots(listed)
    except (OSError, ValueError) as error:
        _give_up(error)
    return list(names)


def _refuse_user_names(listed: str) -> None:
    logins = dict.fromkeys(re.findall(r"([^\s,@]+)@([\w.-]+)", listed))
    if logins:
        entries = " and ".join(f"the lines `Host {host}` and `User {user}`" for user, host in logins)
        _give_up(f"a host cannot be USER@HOST: name only the host, and put {entries} into ~/.ssh/config")


def _check_ports(names: list[str], args: Namespace) -> None:
    """Exit if Horovod's search for the hosts' network would fail at a firewall."""
    # Horovod does not search then, and MPI may have been told to keep to a few open ports
    if args.nics or args.host_discovery_script or args.min_num_proc or lsf.LSFUtils.using_lsf():
        return

    def on_host(name: str, command: str) -> str:
        timeout = launch.SSH_CONNECT_TIMEOUT_S
        return str(remote.get_remote_command(command, name, args.ssh_port, args.ssh_identity_file, timeout))

    others = network.filter_local_addresses(names)
    closed = ports.closed_routes(others, network.get_local_host_addresses(), on_host)
    if closed:
        _give_up(
            f"ssh works, but no other TCP port is open {', or '.join(closed)}. Horovod and MPI take random ports: let "
            "the hosts reach each other on TCP ports 1024 to 65535, in the provider's firewall and in their own. Open "
            "these only to the job's hosts. Hosts behind NAT need a VPN, such as WireGuard"
        )


def _keep_login_here() -> None:
    """Forward neither the user's name nor the usual home folder.

    A rank corrects them when it imports horovod_dpsgd, but a script may have looked for its caches by then.
    """
    names = ["USER", "LOGNAME"]
    try:
        if os.environ.get("HOME") == pwd.getpwuid(os.getuid()).pw_dir:
            names.append("HOME")
    except KeyError:  # a container's user may have no account, and then the other hosts have no home for it either
        return
    env.IGNORE_REGEXES.update(f"{name}$" for name in names)
