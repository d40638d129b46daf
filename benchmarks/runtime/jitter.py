"""Measure the mean step of learners with random computation times, and compare it with idling.py for the same delays.

    mpirun -np 8 --oversubscribe python benchmarks/runtime/jitter.py

All learners are on one node. They have few weights and sleep instead of computing, so they may outnumber the cores. The
time of communication is measured by steps without delays, and subtracted. The model draws its own random partners.
"""

import sys
import time
from importlib.util import find_spec
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

import numpy as np
import torch

from benchmarks.measurements.harness import shared_options
from benchmarks.measurements.harness.output import Output
from benchmarks.runtime import documents, idling
from horovod_dpsgd import algorithms, topology
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.shutdown import refuse
from horovod_dpsgd.terminal.command_line import amount, count
from horovod_dpsgd.training.delays import delay

DPSGD = [("dpsgd", name) for name in ("matching", "ring", "complete", "hierarchical")]
COMPARED = [("adpsgd", "matching"), *DPSGD, ("ssgd", "complete")]  # SSGD last: Horovod's thread keeps running


def main() -> None:
    p = shared_options.parser(__doc__, rounds=None)
    p.add_argument("--steps", type=count, default=120, help="the second half is measured (default: %(default)s)")
    p.add_argument("--compute", type=amount, default=0.05, metavar="SECONDS", help="per step (default: %(default)s)")
    p.add_argument("--jitter", type=amount, default=0.5, metavar="SIGMA", help="default: %(default)s")
    args = p.parse_args()
    learners = connect()
    n = learners.size
    if n < 2 or learners.nodes > 1 or args.steps < 2 or not args.compute:
        refuse(learners, "this needs 2 or more learners on one host, 2 or more --steps, and a --compute above 0")
    output = Output(args, "jitter", learners)
    delays = [[delay(1.0, args.jitter, 0, rank, step) for rank in range(n)] for step in range(args.steps)]
    factors = 1 + np.array(delays)
    for algo, name in COMPARED:
        if algo == "ssgd" and not find_spec("horovod"):
            output.say("SSGD is left out: Horovod is not installed")
            continue
        even = measure(algo, name, np.full(args.steps, args.compute), learners)
        measured = 1 + (measure(algo, name, args.compute * factors[:, learners.rank], learners) - even) / args.compute
        numbers = {"measured": measured, "predicted": predict(algo, name, factors), "even_seconds": even}
        output.row(algo=algo, topology=name, learners=n, jitter=args.jitter, **numbers)
    output.say(documents.measured_waiting(output.rows))


def measure(algo: str, name: str, seconds: np.ndarray, learners: Learners) -> float:
    """Return the mean step of all learners. Collective.

    Args:
        seconds: This learner's computation times, [steps].
    """
    model = torch.nn.Linear(8, 8)
    settings = algorithms.Settings(topology.create(name, learners.size, node_of=learners.node_of))
    algorithm = algorithms.find(algo)(torch.optim.SGD(model.parameters(), lr=1e-3), model, learners, settings)
    network = algorithm.network(model)
    ends = []
    learners.barrier()
    for duration in seconds:
        algorithm.begin_step()
        algorithm.optimizer.zero_grad()
        time.sleep(duration)
        network(torch.ones(8)).square().sum().backward()
        algorithm.end_step()
        ends.append(time.perf_counter())
    algorithm.close()
    return learners.mean_of(_mean_step(np.array(ends)))


def predict(algo: str, name: str, factors: np.ndarray) -> float:
    """Return the model's mean step for the computation times `factors`, [steps, learners]."""
    if algo != "dpsgd":
        return _mean_step((factors.max(axis=1) if algo == "ssgd" else factors).cumsum(axis=0))
    n = factors.shape[1]
    rng = np.random.default_rng(0)
    return _mean_step(np.array(list(idling.ends_of_steps(name, n, n, idling.Times(1.0), factors, rng))))


def _mean_step(ends: np.ndarray) -> float:
    return float(np.diff(ends[len(ends) // 2 - 1 :], axis=0).mean())


if __name__ == "__main__":
    main()
