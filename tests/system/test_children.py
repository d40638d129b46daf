"""The processes that a rank starts by a fork server."""

import subprocess
import sys

from conftest import HUNG

KILLED_WITH_A_WORKER = """
import multiprocessing, os, time
from horovod_dpsgd.system import children

def work(has_begun):
    server = os.getppid()  # all that a DataLoader's worker watches
    has_begun.send(True)
    while os.getppid() == server:
        time.sleep(0.1)

if __name__ == "__main__":
    children.prepare_fork_server()
    here, there = multiprocessing.Pipe()
    multiprocessing.Process(target=work, args=[there]).start()
    here.recv()
    os._exit(3)
"""


def test_no_worker_keeps_the_output_of_a_killed_rank_open(tmp_path):
    (tmp_path / "rank.py").write_text(KILLED_WITH_A_WORKER)
    assert subprocess.run([sys.executable, tmp_path / "rank.py"], capture_output=True, timeout=HUNG).returncode == 3
