"""Which network interfaces gloo and one-sided MPI take."""

import os

import pytest
from conftest import HUNG, mpi_library, slow

from benchmarks.two_hosts.netns import run_on_host1, why_not
from two_hosts.test_launchers import mpirun_hosts

pytestmark = [pytest.mark.mpi, pytest.mark.skipif(why_not() is not None, reason=why_not() or "")]
open_mpi = pytest.mark.skipif("HYDRA" in mpi_library(), reason=f"{mpi_library()}: the settings are Open MPI's")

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


EXCHANGE = """
import torch
import horovod_dpsgd as dpsgd
from benchmarks.harness.measure import bytes_sent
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
@pytest.mark.skipif(not os.access("/dev/net/tun", os.W_OK), reason="a device that reports a speed needs /dev/net/tun")
@pytest.mark.parametrize(
    ("rate", "expected"),
    [
        ("1gbit+1ms,10gbit", "one-sided MPI, 0.0 on eth0, timed: False"),
        slow("10gbit,100mbit+1ms", "one-sided MPI, 1.0 on eth0, timed: False"),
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
