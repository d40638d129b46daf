"""Compare one-sided MPI with messages on a network, with random partners and a step that sleeps as if on a GPU.

    python -m benchmarks.measurements.two_hosts --rate 10gbit+100ms \\
        mpirun -np 4 -H host1:2,host2:2 python benchmarks/comm/network.py --sizes 6KB,1MB --latency 100

The transports alternate in short rounds, with the same partners.
"""

import argparse
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

import numpy as np
import torch

from benchmarks.comm import report
from benchmarks.measurements.harness import measure, shared_options
from benchmarks.measurements.harness.output import Output
from horovod_dpsgd import gossip, topology
from horovod_dpsgd.gossip.transports.one_sided import MESSAGES, ONE_SIDED, choosing
from horovod_dpsgd.job import hardware
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.job.groups import openmpi
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.shutdown import refuse
from horovod_dpsgd.parameters import FlatParameters
from horovod_dpsgd.system import interfaces
from horovod_dpsgd.terminal.command_line import OneLineParser, amount, count

SWAPS = 4  # of a round: the steps in which learner 0 has a partner on another host
WARM_UP = {MESSAGES: 2, ONE_SIDED: 16}  # swaps in which TCP's window grows. Both use the same connections


def main() -> None:
    args = _options().parse_args()
    openmpi.use_large_fragments()  # as the training commands do
    learners = connect()
    if learners.nodes == 1 or not learners.group.uses_mpi:
        refuse(learners, "this needs MPI and several hosts: see --help")
    hardware.use_threads(learners)
    output = Output(args, "network", learners)
    for nbytes in args.sizes:
        exchanges = {way: _exchange(learners, nbytes, way) for way in (MESSAGES, ONE_SIDED)}
        for way, exchange in exchanges.items():
            _take_steps(exchange, WARM_UP[way], 0)
        rounds = [{way: _round(exchange, args) for way, exchange in exchanges.items()} for _ in range(args.turns)]
        for way, exchange in exchanges.items():
            exchange.close()
            figures = {name: [each[way][name] for each in rounds] for name in rounds[0][way]}
            ratios = [each[way]["seconds"] / each[MESSAGES]["seconds"] for each in rounds]
            output.row(bytes=nbytes, transport=way, turns=args.turns, ratios=ratios, **figures)
    output.say(f"\n{report.network_table(output.rows)}")


def _exchange(learners: Learners, nbytes: int, way: str) -> gossip.Exchange:
    parameters = FlatParameters(torch.nn.ParameterList([torch.rand(nbytes // 4)]))
    with choosing(way):
        exchange = gossip.create(learners, parameters, topology.create("matching", learners.size), publishes_early=True)
    if way not in exchange.route:
        refuse(learners, f"{way} is not possible here: the weights travel by {exchange.route}")
    return exchange


def _round(exchange: gossip.Exchange, args: argparse.Namespace) -> dict[str, float]:
    """Return this learner's figures. `report.NETWORKS` explains them."""
    _take_steps(exchange, 1, args.step)  # learners may have ended the last round at different times
    before = _counters()
    steps = _take_steps(exchange, SWAPS, args.step)
    seconds, cpu, sent, sent_slowly = (_counters() - before).tolist()
    figures = {"seconds": seconds / steps, "cpu": cpu / SWAPS}
    if args.latency:
        figures["crossings"] = (1e3 * seconds - (steps - SWAPS) * args.step) / SWAPS / args.latency
    if _slower_interfaces():
        figures["slow_share"] = sent_slowly / max(1, sent)
    return figures


def _take_steps(exchange: gossip.Exchange, swaps: int, milliseconds: float) -> int:
    """Take steps until learner 0 has swapped so many times with other hosts; return the number of steps."""
    first = exchange.step
    node_of = exchange.learners.node_of
    while swaps:
        swaps -= any(node_of[k] != node_of[0] for k in exchange.topology.partners(exchange.step, 0))
        exchange.publish()
        time.sleep(milliseconds / 1e3)
        exchange.mix()
    return exchange.step - first


def _counters() -> np.ndarray:
    of_other_threads = time.process_time() - time.thread_time()
    sent = measure.bytes_sent(), measure.bytes_sent(_slower_interfaces())
    return np.array([time.perf_counter(), of_other_threads, *sent])


def _slower_interfaces() -> list[str]:
    speeds = {name: speed for name, (_, speed) in interfaces.with_addresses().items() if speed}
    return [name for name, speed in speeds.items() if speed < max(speeds.values())]


def _options() -> OneLineParser:
    parser = OneLineParser(description=__doc__)
    parser.add_argument("--sizes", type=shared_options.weights_sizes, default="1MB,100MB", help="default: %(default)s")
    parser.add_argument("--step", type=amount, default=50, metavar="MS", help="its sleep (default: %(default)s)")
    parser.add_argument("--latency", type=amount, metavar="MS", help="of the link, one way: counts its crossings")
    parser.add_argument("--turns", type=count, default=3, help="number of rounds (default: %(default)s)")
    parser.add_argument("--output", type=Path, metavar="FILE", help="also write JSON lines to this file")
    return parser


if __name__ == "__main__":
    main()
