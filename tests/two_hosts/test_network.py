"""Which network interfaces gloo and one-sided MPI take, and the advice on TCP."""

import os
import sys
from pathlib import Path

import pytest
from conftest import HUNG, mpi_library, slow
from support.hosts import mpirun_hosts

from benchmarks.measurements.two_hosts.netns import run_on_host1, why_not

pytestmark = [pytest.mark.mpi, pytest.mark.skipif(why_not() is not None, reason=why_not() or "")]
open_mpi = pytest.mark.skipif("HYDRA" in mpi_library(), reason=f"{mpi_library()}: the settings are Open MPI's")
needs_tun = pytest.mark.skipif(not os.access("/dev/net/tun", os.W_OK), reason="a speed or latency needs /dev/net/tun")

PROGRAM = """
import socket
assert socket.gethostname() in ("host1", "host2"), "only an emulated host may be renamed"
socket.sethostname("localhost")
import horovod_dpsgd as dpsgd
print(f"mean {dpsgd.init().mean_of(dpsgd.rank())}")
"""


def test_ranks_listen_where_the_others_reach_them(loaded_python, tmp_path):
    """The hosts' own names are those of the loopback device, as on Debian and Ubuntu."""
    (tmp_path / "mean.py").write_text(PROGRAM)
    start = f"env MASTER_PORT=29500 WORLD_SIZE=2 MASTER_ADDR={{}} RANK={{}} {loaded_python} {tmp_path}/mean.py"
    # The first host has the loopback's address for its own name
    script = f"ssh host2 {start.format('host1', 1)} & {start.format('127.0.0.1', 0)}; wait"
    done = run_on_host1(["sh", "-c", script], timeout=HUNG)
    assert done.stdout.count("mean 0.5") == 2, done.stderr


STORE = """
import os, torch
from horovod_dpsgd.integrations import process_group
process_group.imitate_torchrun()
torch.distributed.all_reduce(ranks := torch.ones(1))
print(f"{ranks.item():.0f} ranks, at the loopback: {os.environ['MASTER_ADDR'].startswith('127.')}")
"""


def test_the_frameworks_store_is_reached_from_the_other_host(loaded_python, tmp_path):
    (tmp_path / "store.py").write_text(STORE)
    done = run_on_host1(["mpirun", "-np", "2", *mpirun_hosts(1), loaded_python, str(tmp_path / "store.py")], HUNG)
    assert done.stdout.count("2 ranks, at the loopback: False") == 2, done.stderr


EXCHANGE = """
import torch
import horovod_dpsgd as dpsgd
from benchmarks.measurements.harness.measure import bytes_sent
from horovod_dpsgd import gossip, topology
from horovod_dpsgd.job.groups import openmpi
from horovod_dpsgd.parameters import FlatParameters
learners, model = dpsgd.init(), torch.nn.Linear(1000, 1000)
torch.nn.init.constant_(model.weight, learners.rank)
exchange = gossip.create(learners, FlatParameters(model), topology.create("matching", 2))
exchange.publish()
exchange.mix()
assert model.weight.eq(0.5).all()
exchange.close()
print(f"{exchange.route}, {bytes_sent(['eth0']) / bytes_sent():.1f} on eth0, timed: {openmpi.may_divide_messages()}")
"""


def exchange(python, folder, rate=None, before=""):
    (folder / "exchange.py").write_text(before + EXCHANGE)
    return run_on_host1(["mpirun", "-np", "2", *mpirun_hosts(1), python, str(folder / "exchange.py")], HUNG, rate=rate)


@open_mpi
@needs_tun
@pytest.mark.parametrize(
    ("rate", "expected"),
    [
        ("1gbit+1ms,10gbit", "one-sided MPI, 0.0 on eth0, timed: False"),
        slow("10gbit,100mbit+1ms", "one-sided MPI, 1.0 on eth0, timed: False"),
        ("20mbit,1gbit+1ms", "one-sided MPI, 0.0 on eth0, timed: False"),  # eth0 claims 10 Gbit/s, as a VPN does
        ("10gbit,10gbit", "timed: True"),
    ],
)
def test_puts_take_the_faster_network_or_are_timed(loaded_python, tmp_path, rate, expected):
    done = exchange(loaded_python, tmp_path, rate)
    assert done.stdout.count(expected) == 2, done.stdout + done.stderr


@open_mpi
def test_a_script_may_start_mpi_on_some_ranks_only(loaded_python, tmp_path):
    early = "import socket\nif socket.gethostname() == 'host1': from mpi4py import MPI"
    done = exchange(loaded_python, tmp_path, before=early)
    assert done.returncode == 0 and done.stdout.count("one-sided MPI") == 2, done.stdout + done.stderr


def on_each_host(commands):
    """Returns Python code that runs shell commands."""
    return f"""
import socket, subprocess
assert socket.gethostname() in ("host1", "host2"), "only an emulated host's network may be changed"
subprocess.run(["sh", "-ec", {"PATH=$PATH:/usr/sbin:/sbin; " + commands!r}], check=True)
"""


DOCKER = """
ip link add docker0 up type bridge; ip addr add 172.17.0.1/16 dev docker0
ip link add veth0 up master docker0 type veth peer name inside; ip link set inside up
"""


# A server's management controller: it counts as a card without a speed, and has one address on every host
MANAGEMENT_PORT = """
ip link add controller up type bridge; ip link add link controller name usb0 up type macvlan
ip addr add 169.254.0.2/24 dev usb0
"""


@open_mpi
def test_dockers_bridge_and_a_management_port_on_both_hosts_are_avoided(loaded_python, tmp_path):
    done = exchange(loaded_python, tmp_path, before=on_each_host(DOCKER + MANAGEMENT_PORT))
    assert done.stdout.count("one-sided MPI, 1.0 on eth0, timed: False") == 2, done.stdout + done.stderr


@open_mpi
@needs_tun
def test_a_vpn_connects_hosts_whose_lans_do_not(tmp_path):
    """eth0 is the VPN. The ranks must descend from Open MPI's daemon, so they start a Python of their own."""
    (tmp_path / "exchange.py").write_text(EXCHANGE)
    move_lan = 'ip addr flush eth1; ip addr add 10.79.0.1/24 dev eth1; exec "$@"'
    python = ["env", f"PYTHONPATH={Path(__file__).parents[2]}", sys.executable]
    job = ["mpirun", "-np", "2", *mpirun_hosts(1), *python, str(tmp_path / "exchange.py")]
    done = run_on_host1(["sh", "-ec", move_lan, "sh", *job], HUNG, rate="10gbit+1ms,1gbit+1ms")
    assert done.stdout.count("1.0 on eth0") == 2, done.stdout + done.stderr


@needs_tun
def test_a_bridge_has_the_speed_of_its_physical_port():
    setup = """
    ip link add br0 up type bridge; ip link set eth0 master br0; ip addr flush eth0; ip addr add 10.77.0.1/24 dev br0
    ip tuntap add guest mode tap; ip link set guest master br0 up
    ip tuntap add vpn mode tun; ip addr add 10.8.0.1/24 dev vpn
    """
    show = """
from horovod_dpsgd.system import interfaces
for name, (kind, speed) in sorted(interfaces.with_addresses().items()): print(name, kind.name, speed)
"""
    done = run_on_host1([sys.executable, "-c", on_each_host(setup + DOCKER) + show], HUNG, rate="1gbit+1ms,20mbit")
    expected = ["br0 PHYSICAL 1000", "docker0 HOST_ONLY None", "eth1 VETH None", "lo PHYSICAL None", "vpn TUNNEL None"]
    assert done.stdout.splitlines() == expected, done.stderr


ADVICE = """
import socket
from horovod_dpsgd.doctor.__main__ import Report, check_tcp
from horovod_dpsgd.job.connecting import any_connection, connect
from horovod_dpsgd.system import tcp
learners = connect()
assert any_connection(learners, lambda each: each.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))
tcp.SETTING.write_text("0")
print("distant:", tcp.round_trip_seconds() >= 0.02)
assert not any_connection(learners, tcp.slows_down_when_idle)
check_tcp(learners, Report(learners.rank == 0))
learners.whereabouts.keepalive.hosts = {"10.77.0.3": "host3"}
assert not any_connection(learners, lambda _: True), "connections to other hosts than the job's do not count"
"""


@needs_tun
@pytest.mark.parametrize(
    ("rate", "control", "warnings"), [("1gbit+10ms", "cubic", 1), (None, "cubic", 0), slow("1gbit+10ms", "bbr", 0)]
)
def test_a_distant_link_names_the_setting_for_idle_connections(loaded_python, tmp_path, rate, control, warnings):
    if control not in Path("/proc/sys/net/ipv4/tcp_available_congestion_control").read_text():
        pytest.skip(f"this kernel lacks {control}")
    script = tmp_path / "advice.py"
    script.write_text(on_each_host(f"ip route change 10.77.0.0/24 dev eth0 congctl {control}") + ADVICE)
    done = run_on_host1(["mpirun", "-np", "2", *mpirun_hosts(1), loaded_python, str(script)], HUNG, rate=rate)
    assert done.returncode == 0 and done.stderr.count("tcp_slow_start_after_idle=0") == warnings, done.stderr
    assert ("distant: True" in done.stdout) == bool(rate)
    assert done.stdout.count("tcp_congestion_control=bbr") == warnings


OUTAGE = """
import socket, subprocess, sys, time
from benchmarks.measurements.two_hosts.netns import on_host
from horovod_dpsgd.job import keepalive

def until(condition):
    while not condition():
        time.sleep(0.05)

keepalive.LOOK_EVERY = 0.05
watch = keepalive.KeepAlive({"10.77.0.2": "host2"})
watch.start()
server = socket.create_server(("10.77.0.1", 5000))
caller = "import signal, socket; kept = socket.create_connection(('10.77.0.1', 5000)); signal.pause()"
subprocess.Popen([*on_host("host2"), sys.executable, "-c", caller])
connection, _ = server.accept()
until(lambda: connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))
subprocess.run([*on_host("host2"), "ip", "route", "add", "blackhole", "10.77.0.1"], check=True)
connection.send(b"x")
until(lambda: watch.silent_hosts == ["host2"])
subprocess.run([*on_host("host2"), "ip", "route", "del", "blackhole", "10.77.0.1"], check=True)
until(lambda: not watch.silent_hosts)
"""


def test_a_later_connection_is_kept_alive_and_shows_an_outage():
    done = run_on_host1([sys.executable, "-c", OUTAGE], HUNG, cwd=Path(__file__).parents[2])
    assert done.returncode == 0, done.stderr
