"""mpirun starts learners on two hosts, with no options but -np and the hosts.

test_training.py tests the same with horovodrun. patches/README.md lists the changes that its launcher needs.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import HUNG, REPOSITORY
from support.hosts import mpirun_hosts

from benchmarks.measurements.harness.mpi import is_mpich
from benchmarks.measurements.two_hosts.netns import run_on_host1, sshd, why_not

WHO_IS_WHERE = str(Path(__file__).with_name("who_is_where.py"))

pytestmark = [pytest.mark.mpi, pytest.mark.skipif(why_not() is not None, reason=why_not() or "")]


def learners(lines: str) -> list[str]:
    """The learners' lines in order of rank, without the launcher's label in front."""
    return sorted(line[line.index("learner") :] for line in lines.splitlines() if "learner " in line)


def test_plain_mpirun_finds_the_python_of_this_environment_on_both_hosts():
    """`python` has no path. The other host must find that of this environment, not that of the system."""
    code = "import socket, sys; sys.stdout.write(f'{socket.gethostname()} {sys.prefix}\\n')"
    done = run_on_host1(["mpirun", "-np", "2", *mpirun_hosts(1), "python", "-c", code], timeout=HUNG)
    assert sorted(done.stdout.splitlines()) == [f"host1 {sys.prefix}", f"host2 {sys.prefix}"], done.stderr


UNLIKE_CARDS = """
ip link set eth0 down; ip link set eth0 name enp1s0; ip link set enp1s0 up
until ssh host2 true; do sleep 0.1; done
horovodrun -np 2 -H host1:1,host2:1 sh -c 'hostname; ps -eo args'
"""


@pytest.mark.skipif(is_mpich() or not sshd(), reason="it looks for Open MPI's real ssh")
def test_horovodrun_starts_hosts_whose_cards_have_unlike_names_and_keeps_its_ssh_alive():
    pytest.importorskip("horovod")
    done = run_on_host1(["sh", "-ec", UNLIKE_CARDS], timeout=HUNG)
    assert done.returncode == 0 and "host2\n" in done.stdout, done.stdout + done.stderr
    assert "ServerAliveInterval=10" in done.stdout


def test_a_rank_leaves_a_home_folder_that_its_host_cannot_write_to(tmp_path):
    code = "import horovod_dpsgd, os; print(os.uname().nodename, os.environ['HOME'], end=' ')"
    forward = [] if is_mpich() else ["-x", "HOME", "-x", "PYTHONPATH"]
    job = ["env", f"HOME={tmp_path}", f"PYTHONPATH={REPOSITORY}", "mpirun", "-np", "2", *mpirun_hosts(1), *forward]
    script = f"""ssh host2 'mount -t tmpfs -o ro tmpfs {tmp_path}; echo $HOME'; exec "$@" """
    done = run_on_host1(["sh", "-ec", script, "sh", *job, sys.executable, "-c", code], timeout=HUNG)
    own_home, printed = done.stdout.split("\n", 1)
    assert f"host1 {tmp_path} " in printed and f"host2 {own_home} " in printed, done.stdout + done.stderr


FIREWALL = """
horovodrun() { python -c 'import horovodrun_checks.command as c; c.run_commandline()' -np 2 -H host1:1,host2:1 "$@"; }
USER=forwarded horovodrun sh -c 'echo "$(hostname) has the user $USER"'
ssh host2 'ip rule add pref 1 ipproto tcp sport 22 table main; ip rule add pref 2 ipproto tcp dport 22 table main'
ssh host2 'ip rule add pref 3 ipproto tcp blackhole'
horovodrun true
"""


def test_horovodrun_leaves_a_host_its_user_and_says_what_to_open_if_only_ssh_gets_through():
    pytest.importorskip("horovod")
    done = run_on_host1(["sh", "-ec", FIREWALL], timeout=HUNG, env={"PYTHONPATH": str(REPOSITORY / "tools")})
    assert is_mpich() or re.search("host2 has the user (?!forwarded)", done.stdout), done.stdout + done.stderr
    assert done.returncode == 1 and "Traceback" not in done.stderr, done.stderr
    assert "no other TCP port is open from host2 to host1" in done.stderr and "1024 to 65535" in done.stderr


@pytest.mark.slow  # each learner loads PyTorch. test_training.py has a cheaper test of Horovod on both hosts
def test_plain_mpirun_starts_learners_on_both_hosts():
    pytest.importorskip("horovod")
    each, n = 2, 4
    done = run_on_host1(["mpirun", "-np", str(n), *mpirun_hosts(each), "python", WHO_IS_WHERE], timeout=HUNG)
    end = f"with {each} there, sum {sum(range(n))}, {sys.prefix}"
    expected = [f"learner {rank} of {n} on host{1 + rank // each} {end}" for rank in range(n)]
    assert learners(done.stdout) == expected, done.stdout + done.stderr


@pytest.mark.skipif(is_mpich(), reason="the setting is Open MPI's")
def test_hosts_with_a_bridge_of_docker_hear_which_setting_helps(loaded_python, tmp_path):
    """Docker's bridge has the same address on every host, so Open MPI hangs if the user ranks all interfaces alike."""
    bridge = (
        "ip link add docker0 type bridge && ip addr add 172.17.0.1/16 dev docker0 && ip link set docker0 up && "
        "ip link add cable type veth peer name inside && ip link set cable master docker0 up && ip link set inside up"
    )
    program = "import horovod_dpsgd as d, horovod_dpsgd.job.waiting as w; w.FIRST_WARNING = 1; print(d.size())"
    start = f"mpirun -np 2 -H host1:1,host2:1 --mca pml ob1 {{}} {loaded_python} -c '{program}'"
    script = f"""
        {bridge}; ssh host2 "{bridge}"
        {start.format("--mca btl_tcp_latency 100")} >{tmp_path}/log 2>&1 &
        until grep --text "rank 0 hears nothing" {tmp_path}/log; do sleep 0.1; done
        kill $!
        {start.format("--mca btl_tcp_if_include 10.77.0.0/24")}
    """
    done = run_on_host1(["sh", "-c", script], timeout=HUNG, cwd=REPOSITORY)
    assert "btl_tcp_if_include NETWORK/BITS" in done.stdout, done.stdout + done.stderr
    assert done.stdout.splitlines()[-2:] == ["2", "2"]


def test_a_world_ends_with_its_time():
    """After the timeout no process of a hung job is left, on either host."""
    marker = "77.077077"  # no other process sleeps for exactly this time
    with pytest.raises(subprocess.TimeoutExpired):
        run_on_host1(["sh", "-c", f"ssh host2 sleep {marker} & sleep {marker}"], timeout=2)
    assert subprocess.run(["pgrep", "-f", f"sleep {marker}"], capture_output=True, text=True).stdout == ""


def test_each_host_has_its_own_half_of_the_cores():
    mine = "import os; print(sorted(os.sched_getaffinity(0)))"
    done = run_on_host1(["sh", "-c", f"{sys.executable} -c '{mine}'; ssh host2 \"{sys.executable} -c '{mine}'\""], 30)
    first, second = map(json.loads, done.stdout.splitlines())
    cores = os.sched_getaffinity(0)
    assert set(first) | set(second) == cores
    assert len(cores) == 1 or not set(first) & set(second)
