"""Train with more learners than cores and random delays for a given time, and check for stalls and memory leaks.

    mpirun -np 16 --oversubscribe python tests/reliability/soak.py --minutes 20 --output soak.json
    mpirun -np 16 --oversubscribe python tests/reliability/soak.py --minutes 0.5 --algo adpsgd

DPSGD (or another algorithm) trains a small network on synthetic data. Every step has a random delay from an exponential
distribution with mean --delay; one of a hundred delays is ten times as long. Each learner records its private memory,
and the shared memory that it has touched. A wait of more than ten seconds counts as a stall. The exit status is 1 if
there was one, or if memory grew.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

import numpy as np
import torch

from horovod_dpsgd import algorithms, topology
from horovod_dpsgd.job import hardware
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.terminal.command_line import OneLineParser

SETTLED = 0.2  # share of the run after which memory must not grow
MB = 1e6
GROWTH = 8 * MB  # tolerated, as the memory of Python and malloc varies
SAMPLES = 40


class Stalls(logging.Handler):
    """Collects the warnings of `horovod_dpsgd.job.waiting`."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.lines: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(record.getMessage())


def main() -> int:
    args = _arguments()
    learners = connect()
    hardware.use_threads(learners)
    stalls = Stalls()
    logging.getLogger("horovod_dpsgd").addHandler(stalls)
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(256, 512), torch.nn.ReLU(), torch.nn.Linear(512, 10))
    settings = algorithms.Settings(topology.create(args.topology, learners.size, node_of=learners.node_of))
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    algorithm = algorithms.find(args.algo)(optimizer, model, learners, settings)
    delays = np.random.default_rng((0, learners.rank))
    inputs, targets = torch.randn(32, 256), torch.randint(0, 10, (32,))
    began = time.monotonic()
    end, steps = began + 60 * args.minutes, 0
    samples: list[int] = []
    shared: list[int] = []
    while True:
        algorithm.begin_step()
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), targets).backward()
        time.sleep(delays.exponential(args.delay) * (10 if delays.random() < 0.01 else 1))
        algorithm.end_step()
        steps += 1
        passed = time.monotonic() - began
        if passed >= len(samples) * 60 * args.minutes / SAMPLES:
            private, touched = resident()
            samples.append(private)
            shared.append(touched)
        # Learner 0 decides, so that all stop at the same step; every hundred steps, to disturb little.
        if steps % 100 == 0 and learners.broadcast(time.monotonic() >= end):
            break
    algorithm.settle()
    seconds = time.monotonic() - began
    algorithm.close()
    grown = learners.gather(max(samples[int(SETTLED * len(samples)) :]) - samples[int(SETTLED * len(samples))])
    lines = [line for waits in learners.gather(stalls.lines) for line in waits]
    result = {
        "algo": args.algo, "topology": args.topology, "learners": learners.size, "cores": os.cpu_count(),
        "minutes": round(seconds / 60, 2), "delay_seconds": args.delay, "steps": sum(learners.gather(steps)),
        "resident_mb": [round(nbytes / MB, 1) for nbytes in learners.gather(samples[-1])],
        "grown_mb": [round(nbytes / MB, 2) for nbytes in grown],
        "shared_mb_first_last": [round(shared[0] / MB, 2), round(shared[-1] / MB, 2)],
        "stalls": len(lines),
    }  # fmt: skip
    if learners.rank == 0:
        text = json.dumps(result)
        print(text, *lines, sep="\n", flush=True)
        if args.output:
            args.output.parent.mkdir(parents=True, exist_ok=True)
            args.output.write_text(text + "\n")
    copies = 2 * learners.size * 4 * algorithm.parameters.numel  # a learner reads those of one partner after the other
    return int(bool(lines) or max(grown) > GROWTH or shared[-1] > copies + GROWTH)


def resident() -> tuple[int, int]:
    """Return the bytes of private and of shared memory that this process has touched."""
    lines = (line.split() for line in Path("/proc/self/status").read_text().splitlines())
    kilobytes = {words[0]: int(words[1]) for words in lines if words[0] in ("RssAnon:", "RssShmem:")}
    return 1024 * kilobytes["RssAnon:"], 1024 * kilobytes["RssShmem:"]


def _arguments() -> argparse.Namespace:
    p = OneLineParser(description=__doc__)
    p.add_argument("--minutes", type=float, default=20.0, help="default: %(default)s")
    p.add_argument("--delay", type=float, default=0.1, metavar="SECONDS", help="mean (default: %(default)s)")
    p.add_argument("--algo", choices=["dpsgd", "adpsgd", "ssgd"], default="dpsgd")
    p.add_argument("--topology", choices=list(topology.TOPOLOGIES), default="matching")
    p.add_argument("--output", type=Path, metavar="FILE", help="the numbers, as JSON")
    return p.parse_args()


if __name__ == "__main__":
    sys.exit(main())
