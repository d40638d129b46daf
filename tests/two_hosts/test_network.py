"""gloo connects two hosts whose own names are those of the loopback device, as on Debian and Ubuntu."""

import pytest
from conftest import HUNG

from benchmarks.two_hosts.netns import run_on_host1, why_not

pytestmark = [pytest.mark.mpi, pytest.mark.skipif(why_not() is not None, reason=why_not() or "")]

PROGRAM = """
import socket
assert socket.gethostname() in ("host1", "host2"), "only an emulated host may be renamed"
socket.sethostname("localhost")
import horovod_dpsgd as dpsgd
print(f"mean {dpsgd.init().mean_of(dpsgd.rank())}")
"""


def test_ranks_listen_where_the_others_reach_them(loaded_python, tmp_path):
    (tmp_path / "mean.py").write_text(PROGRAM)
    start = f"env MASTER_PORT=29500 WORLD_SIZE=2 MASTER_ADDR={{}} RANK={{}} {loaded_python} {tmp_path}/mean.py"
    # The first host has the loopback's address for its own name
    script = f"ssh host2 {start.format('host1', 1)} & {start.format('127.0.0.1', 0)}; wait"
    done = run_on_host1(["sh", "-c", script], timeout=HUNG)
    assert done.stdout.count("mean 0.5") == 2, done.stderr
