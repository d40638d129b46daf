"""Time a training step of Horovod, DDP and DPSGD between hosts, and count the bytes that leave a host.

    python -m benchmarks.measurements.two_hosts --rate 25mbit horovodrun -np 16 -H host1:8,host2:8 \\
        python -m benchmarks.measurements.between_hosts.step_time --seconds 0.34

Sleeping stands for a GPU's computation, which leaves the CPU idle too. The model has 16 layers and 4.2 MB, so Horovod
and DDP overlap their all-reduce with the backward pass. The methods take turns within one job.
"""

import argparse
import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

import horovod_dpsgd as dpsgd
from benchmarks.measurements.harness.measure import bytes_sent
from benchmarks.measurements.harness.store import ResultStore
from horovod_dpsgd.job import process_group
from horovod_dpsgd.job.groups import openmpi
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.terminal.command_line import OneLineParser, count

LAYERS = 16
WIDTH = 256
WARMUP_STEPS = 2
DDP_BUCKET_MB = 0.5  # with the default of 25, this model would be sent only after the backward pass
DPSGD_OPTIONS: dict[str, dict[str, Any]] = {
    "matching": {"topology": "matching"},
    "host-as-learner": {"ranks_per_learner": "host", "compression": "none"},
    "hierarchical": {"topology": "hierarchical"},
    "auto": {},
}
METHODS = ("horovod", "ddp", *DPSGD_OPTIONS)


class SleepingLayer(nn.Linear):
    """A layer that takes `seconds`: a third of them in the forward pass, and the rest in the backward pass."""

    def __init__(self, seconds: float) -> None:
        super().__init__(WIDTH, WIDTH)
        self._seconds = seconds

    def forward(self, inputs: Tensor) -> Tensor:
        time.sleep(self._seconds / 3)
        outputs = super().forward(inputs)
        outputs.register_hook(lambda _: time.sleep(2 * self._seconds / 3))
        return outputs


class Turn(NamedTuple):
    """The means over the steps of one turn, on the first host.

    Attributes:
        models: What has left the host, with headers and retransmissions, over the size of the weights.
        timeouts: How often a TCP connection has stood still until its retransmission timer expired.
        cpu_seconds: The CPU time of all threads of a rank, as the mean over ranks.
    """

    seconds: float
    models: float
    timeouts: float
    cpu_seconds: float


def main() -> None:
    args = arguments()
    openmpi.use_large_fragments()  # as the training programs do
    learners = dpsgd.init()
    if "ddp" in args.methods:
        process_group.start(learners, "gloo")

    turns: dict[str, list[Turn]] = {method: [] for method in args.methods}
    for _ in range(args.turns):
        for method in args.methods:
            turns[method].append(take_turn(method, learners, args))
    if learners.rank == 0:
        report(turns, args, learners)


def arguments() -> argparse.Namespace:
    parser = OneLineParser("python -m benchmarks.measurements.between_hosts.step_time", description=__doc__)
    parser.add_argument("--seconds", type=float, default=0.34, help="of computation in a step (default: %(default)s)")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=METHODS)
    parser.add_argument("--steps", type=count, default=6, help="in a turn (default: %(default)s)")
    parser.add_argument("--turns", type=count, default=3, help="of each method (default: %(default)s)")
    parser.add_argument("--link", default="", help="a description of the link, for --output")
    parser.add_argument("--output", type=Path, metavar="FILE.jsonl", help="append a line for each method")
    return parser.parse_args()


def take_turn(method: str, learners: Learners, args: argparse.Namespace) -> Turn:
    """Train a new model by one method. Collective."""
    steps = args.steps
    torch.manual_seed(0)  # Horovod does not copy rank 0's weights by itself
    model = nn.Sequential(*(SleepingLayer(args.seconds / LAYERS) for _ in range(LAYERS)))
    torch.manual_seed(learners.rank)  # for its own batches
    network, optimizer, close = wrap(method, model)

    def train(steps: int) -> None:
        for _ in range(steps):
            optimizer.zero_grad()
            network(torch.randn(1, WIDTH)).square().mean().backward()
            optimizer.step()
        learners.barrier()  # so that a turn lasts until its slowest rank has ended

    train(WARMUP_STEPS)
    bytes_before = bytes_sent()
    timeouts_before = tcp_timeouts()
    cpu_before = time.process_time()
    start = time.perf_counter()
    train(steps)
    elapsed = time.perf_counter() - start
    sent = bytes_sent() - bytes_before
    timeouts = tcp_timeouts() - timeouts_before
    cpu_seconds = learners.mean_of(time.process_time() - cpu_before)
    close()

    model_bytes = sum(p.nbytes for p in model.parameters())
    return Turn(elapsed / steps, sent / steps / model_bytes, timeouts / steps, cpu_seconds / steps)


def wrap(method: str, model: nn.Module) -> tuple[nn.Module, torch.optim.Optimizer, Callable[[], None]]:
    """Return the network to call, its optimizer, and a function that ends the method's communication."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    if method == "horovod":
        import horovod.torch as hvd

        hvd.init()
        # Its background thread would otherwise use the link and the cores during the other methods' turns
        return model, hvd.DistributedOptimizer(optimizer, model.named_parameters()), hvd.shutdown
    if method == "ddp":
        return nn.parallel.DistributedDataParallel(model, bucket_cap_mb=DDP_BUCKET_MB), optimizer, lambda: None
    decentralized = dpsgd.DecentralizedOptimizer(optimizer, model, **DPSGD_OPTIONS[method])
    return model, decentralized, decentralized.close


def tcp_timeouts() -> int:
    """Return how many retransmission timeouts this host's TCP connections have had."""
    lines = Path("/proc/net/netstat").read_text().splitlines()
    names, values = (line.split() for line in lines if line.startswith("TcpExt:"))
    return int(values[names.index("TCPTimeouts")])


def report(turns: dict[str, list[Turn]], args: argparse.Namespace, learners: Learners) -> None:
    """Print a table of medians, and append the turns to the output file."""
    medians = {method: Turn(*map(statistics.median, zip(*own, strict=True))) for method, own in turns.items()}
    first = args.methods[0]
    print(f"| Method | Seconds per step | Over {first} | Models that leave a host | TCP timeouts per step |")
    print("|---|---|---|---|---|")
    for method, median in medians.items():
        seconds = [turn.seconds for turn in turns[method]]
        time_taken = f"{median.seconds:.2f} ({min(seconds):.2f} to {max(seconds):.2f})"
        ratio = median.seconds / medians[first].seconds
        print(f"| {method} | {time_taken} | {ratio:.2f} | {median.models:.2f} | {median.timeouts:.1f} |")
    if args.output:
        store = ResultStore(args.output, packages=("torch", "horovod", "mpi4py"))
        settings = {"link": args.link, "computation": args.seconds, "ranks": learners.size, "steps": args.steps}
        for method, own in turns.items():
            store.append({"method": method, **settings, "turns": [turn._asdict() for turn in own]})


if __name__ == "__main__":
    main()
