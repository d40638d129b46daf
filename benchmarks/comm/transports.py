"""Compare training steps whose weights cross between hosts by one-sided MPI and by messages.

    python -m benchmarks.measurements.two_hosts --rate 1gbit \\
        mpirun -np 2 -H host1:1,host2:1 python benchmarks/comm/transports.py

The transports alternate in short rounds, so that changes in the machine's speed affect them alike.
`mnist` is the model, batch and topology of the recipe `mnist`; it is also timed with the all-reduce that `complete`
uses elsewhere. `resnet18` has random partners. Bytes are counted on the network interfaces of learner 0's host.
"""

import ctypes
import gc
import re
import sys
import time
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.comm import report
from benchmarks.measurements.harness import measure, models, shared_options
from benchmarks.measurements.harness.output import Output
from benchmarks.measurements.harness.steps import AlgorithmSteps
from horovod_dpsgd import gossip
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.gossip.transports.one_sided import MESSAGES, ONE_SIDED, choosing
from horovod_dpsgd.job import hardware
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.job.groups import openmpi
from horovod_dpsgd.job.shutdown import refuse
from horovod_dpsgd.mixing import Mixing

ALL_REDUCE = "all-reduce"
MODELS = {models.MNIST: ("complete", 6), "resnet18": ("matching", 1)}  # the topology, and the timed steps of a round
GLOBAL_BATCH = {models.MNIST: 2000, "resnet18": 32}
IMAGE_SIZE = 96


def main() -> None:
    parser = shared_options.parser(__doc__, rounds=200)
    parser.add_argument("--models", type=shared_options.names(MODELS), default=",".join(MODELS), help="default: both")
    args = parser.parse_args()
    openmpi.use_large_fragments()  # as the training commands do
    learners = connect()
    if learners.nodes == 1 or not learners.group.uses_mpi:
        refuse(learners, "this needs MPI and several hosts: see --help")
    hardware.use_threads(learners)
    output = Output(args, "transports", learners)
    stopwatch = measure.Stopwatch(learners, args.turns, args.budget)
    gc.freeze()  # or each count of memory would traverse all that PyTorch has imported
    for model in args.models:
        output.progress(f"measuring {model}")
        _compare(model, stopwatch, output)
    output.say(f"\n{report.transports_table(output.rows)}")


def _compare(model: str, stopwatch: measure.Stopwatch, output: Output) -> None:
    learners = stopwatch.learners
    graph, calls = MODELS[model]
    workload = models.make(model, GLOBAL_BATCH[model] // learners.size, IMAGE_SIZE, seed=learners.rank)
    with choosing(MESSAGES):  # the buffers that MPI keeps for Put are to count as its memory
        steps = AlgorithmSteps(workload, "dpsgd", learners, graph, Mixing())
    algorithm = steps.algorithm
    assert isinstance(algorithm, DPSGD)
    steps()  # allocates the gradients and the momentum
    algorithm.exchange.close()
    ways = [MESSAGES, ONE_SIDED]
    if graph == "complete":
        ways.append(ALL_REDUCE)
    exchanges: dict[str, gossip.Exchange] = {}
    sent: dict[str, list[float]] = {way: [] for way in ways}
    memory: dict[str, list[float]] = {}

    def one_round(way: str) -> float:
        algorithm.exchange = exchanges[way]
        sent_before = measure.bytes_sent()
        algorithm.exchange.restart(0)
        seconds = stopwatch.once(steps, calls, lead=1)
        algorithm.exchange.settle()
        sent[way].append((measure.bytes_sent() - sent_before) / (algorithm.exchange.step + 1))
        return seconds

    del algorithm.exchange
    for way in ways:
        memory_before = _memory_in_use()
        with choosing(way):
            create = gossip.AllReduceExchange if way == ALL_REDUCE else gossip.create
            exchanges[way] = create(learners, algorithm.part, algorithm.topology, publishes_early=True)
        if way not in exchanges[way].route:
            refuse(learners, f"{way} is not possible here: the weights travel by {exchanges[way].route}")
        one_round(way)  # MPI allocates its buffers at the first transfer
        memory[way] = [learners.mean_of(_memory_in_use() - memory_before)]
    times = stopwatch.in_rounds({way: partial(one_round, way) for way in ways}, time.perf_counter())
    for way in ways:
        exchanges[way].close()
        seconds = times[way].slowest
        ratios = seconds / times[ALL_REDUCE if ALL_REDUCE in ways else MESSAGES].slowest
        rounds = {"seconds": seconds.tolist(), "ratios": ratios.tolist(), "sent": sent[way], "memory": memory[way]}
        output.row(model=model, learners=learners.size, transport=way, turns=len(seconds), **rounds)


def _memory_in_use() -> int:
    """Return the bytes of this process's private memory, and its share of shared memory."""
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    usage = Path("/proc/self/smaps_rollup").read_text()
    return 1024 * sum(map(int, re.findall(r"Pss_(?:Anon|Shmem):\s*(\d+)", usage)))


if __name__ == "__main__":
    main()
