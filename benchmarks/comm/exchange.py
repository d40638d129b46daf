"""Time one exchange of weights by this library and by other methods, compared with the floor: three memory passes.

    mpirun -np 2 python benchmarks/comm/exchange.py
    python -m benchmarks.measurements.two_hosts --rate 1gbit \\
        mpirun -np 2 -H host1:1,host2:1 python benchmarks/comm/exchange.py
    mpirun -np 4 --oversubscribe python benchmarks/comm/exchange.py --topology ring --compression bfloat16

All learners average at the same time, as they share the memory bus. A time ends when the last learner is done. Where
learners outnumber cores, all methods poll non-blocking calls with a back-off; otherwise the peers use MPI's own waits,
which spin. Horovod is measured last, as its background thread takes part of a core from then on; the floor is measured
again beside it. --topology and --compression apply to this library's exchange only.

Between hosts, the bytes that learner 0's host sends on all network interfaces except loopback are counted too, because
MPI may send more than the payload. Traffic that bypasses the kernel is not counted.
"""

import importlib.util
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.comm.methods import FLOOR, GET, GOSSIP, HOROVOD, MPI_ALL_REDUCE, SEND, OtherMethods, make_exchange
from benchmarks.measurements.harness import measure, shared_options
from benchmarks.measurements.harness.output import Output, duration, size_name, with_quartiles
from horovod_dpsgd.job import hardware
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.job.learners import Learners

SIZES = "1KB,4KB,16KB,64KB,256KB,1MB,4MB,16MB,44MB,64MB,256MB,512MB"  # 44 MB: the weights of a ResNet-18
BYTES_PER_ROUND = 2**27  # so that small buffers are averaged several times per round
MAX_CALLS = 50
COPIES = 10  # of the weights, for all methods together
SHARED_COPIES = 3  # how many of them are in shared memory


def main() -> None:
    parser = shared_options.parser(__doc__)
    parser.add_argument("--sizes", type=shared_options.weights_sizes, default=SIZES, help="default: %(default)s")
    parser.add_argument("--no-horovod", action="store_true", help="leave Horovod out")
    shared_options.add_exchange(parser)
    args = parser.parse_args()
    shared_options.check_exchange(parser, args)
    learners = connect()
    hardware.use_threads(learners)
    output = Output(args, "exchange", learners)
    stopwatch = measure.Stopwatch(learners, args.turns, args.budget)
    sizes = [nbytes for nbytes in args.sizes if _fits(nbytes, learners, output)]
    _compare(sizes, stopwatch, output, {"topology": args.topology, "compression": args.compression})
    if args.no_horovod or not importlib.util.find_spec("horovod"):
        output.skip(HOROVOD, "left out by --no-horovod" if args.no_horovod else "Horovod is not installed")
    else:
        import horovod.torch as hvd

        output.say("# from here on Horovod's background thread runs")
        hvd.init(comm=learners.world)
        _compare(sizes, stopwatch, output, None)
        hvd.shutdown()


def _compare(sizes: Sequence[int], stopwatch: measure.Stopwatch, output: Output, ours: dict[str, Any] | None) -> None:
    """Measure methods alternately at every size, and print a table.

    Args:
        ours: Gossip's options; None: Horovod alone.
    """
    learners = stopwatch.learners
    gossip = shared_options.exchange_name(GOSSIP, **ours) if ours else GOSSIP
    rows = []
    for nbytes in sizes:
        others = OtherMethods(learners, nbytes // 4)
        methods: dict[str, measure.Contender] = {FLOOR: others.floor}
        if ours:
            exchange = make_exchange(learners, others.own, ours["topology"], ours["compression"])
            methods |= {gossip: exchange.mix, GET: others.get, SEND: others.send, MPI_ALL_REDUCE: others.all_reduce}
        else:
            methods[HOROVOD] = others.horovod
        times = stopwatch.compare(methods, calls=max(1, min(MAX_CALLS, BYTES_PER_ROUND // nbytes)))
        for name, method in methods.items():
            values = times[name].row(times[FLOOR])
            if learners.nodes > 1:
                values["sent"] = _bytes_sent(learners, method) / nbytes
            if ours and name == gossip:
                values |= ours
                exchange.close()
            place = {"learners": learners.size, "nodes": learners.nodes, "polite": others.back_off}
            output.row(method=name, bytes=nbytes, **place, **values)
            rows.append([size_name(nbytes), name, duration(values["seconds"]), with_quartiles(values)])
        others.close()
    output.table(("size", "method", "time", "x floor (quartiles)"), rows)


def _bytes_sent(learners: Learners, method: measure.Contender) -> int:
    """Return the bytes that this node sends during a call. Collective."""
    learners.barrier("the count of bytes")
    before = measure.bytes_sent()
    method()
    learners.barrier("the count of bytes")
    return measure.bytes_sent() - before


def _fits(nbytes: int, learners: Learners, output: Output) -> bool:
    """Return whether every host has enough memory for a size, and record it as skipped if not. Collective."""
    is_shared = SHARED_COPIES * nbytes * learners.local_size <= 0.9 * shutil.disk_usage("/dev/shm").free
    fits = measure.fits_in_memory(learners, COPIES * nbytes) and all(learners.gather(is_shared))
    if not fits:
        output.skip(size_name(nbytes), f"each learner needs {COPIES * nbytes / 2**30:.1f} GiB for all methods at once")
    return fits


if __name__ == "__main__":
    main()
