"""Count how often an exchange crosses a distant link, on a busy connection and after a pause, by TCP's settings.

    python benchmarks/comm/idle.py

Among many learners, two random partners meet only now and then. A pause stands for the steps in between. The two
learners run on emulated hosts, so this machine's own settings stay as they are.
"""

import shlex
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

import numpy as np
import torch

from benchmarks.measurements.harness.mpi import mpirun_on
from benchmarks.measurements.two_hosts.netns import run_on_host1, why_not
from horovod_dpsgd import gossip, topology
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.parameters import FlatParameters
from horovod_dpsgd.system import processes, tcp
from horovod_dpsgd.terminal.command_line import OneLineParser

NBYTES = 256_000
LATENCY_MS = 100
PAUSE_SECONDS = 2
WARM_UP = 10
SWAPS = 5


def main() -> None:
    reason = why_not()
    if reason:
        sys.exit(reason)
    job = shlex.join([*mpirun_on("host1:1,host2:1", 2), sys.executable, str(Path(__file__).resolve())])
    for control, restarts in [("cubic", 1), ("cubic", 0), ("bbr", 1)]:
        setup = f"ip route change 10.77.0.0/24 dev eth0 congctl {control} && echo {restarts} >{tcp.SETTING}"
        script = f"{setup} && ssh host2 'PATH=$PATH:/usr/sbin:/sbin; {setup}' && {job}"
        done = run_on_host1(["sh", "-c", script], 600, rate=f"1gbit+{LATENCY_MS}ms")
        if done.returncode:
            sys.exit(f"{control}: {done.stderr.strip()}")
        print(f"{control}, {tcp.SETTING.name}={restarts}:\n{done.stdout}", flush=True)


def measure() -> None:
    learners = connect()
    parameters = FlatParameters(torch.nn.ParameterList([torch.rand(NBYTES // 4)]))
    exchange = gossip.create(learners, parameters, topology.create("matching", 2))
    for _ in range(WARM_UP):
        exchange.mix()
    for pause in (0, PAUSE_SECONDS):
        crossings = []
        for _ in range(SWAPS):
            if pause:  # both begin at the same time: emulated hosts have one clock
                time.sleep(max(0, learners.broadcast(time.time()) + pause - time.time()))
            exchange.mix()
            crossings.append(1e3 * exchange.exposed_seconds / LATENCY_MS)
        low, median, high = np.percentile(np.mean(learners.gather(crossings), axis=0), [0, 50, 100])
        if learners.rank == 0:
            print(f"    pauses of {pause} s: {median:.1f} ({low:.1f} - {high:.1f}) crossings, by {exchange.route}")
    exchange.close()


if __name__ == "__main__":
    OneLineParser(description=__doc__).parse_args()
    if processes.is_launched():
        measure()
    else:
        main()
