"""Exchanges with unequal delays: no learner reads torn or stale weights.

Learner j publishes the constant vector c_j(t) for step t. Every element of a mixed vector must be the weighted mean of
the constants for this step. A torn read gives different elements, a stale read gives another mean.

usage: no_torn_reads.py EXCHANGES TOPOLOGY NUMEL [--nodes 011] [--device cuda]
"""

import random
import time

import torch
from torch import nn

from horovod_dpsgd import gossip, topology
from horovod_dpsgd.parameters import FlatParameters
from tests.support import problems

parser = problems.parser()
parser.add_argument("exchanges", type=int, help="of all learners together")
parser.add_argument("topology")
parser.add_argument("numel", type=int)
given = parser.parse_args()
numel = given.numel
learners = problems.start(*given.nodes)
net = nn.Module()
net.weights = nn.Parameter(torch.empty(numel, dtype=torch.float64, device=problems.DEVICE))
graph = topology.create(given.topology, learners.size, seed=11, node_of=learners.node_of)
steps = given.exchanges // learners.size  # each learner's step counts as one exchange


def constant(rank: int, step: int) -> float:
    return float(step * learners.size + rank)  # all different, and exact in float64


net.weights.data.fill_(constant(learners.rank, 0))
exchange = gossip.create(learners, FlatParameters(net), graph)
delays = random.Random(learners.rank)
delay_chance = max(0.02, 10 / steps)  # so that each learner is delayed some ten times at least
longest_delay = 2e-3 * max(1.0, numel / 1e5)  # seconds: the time of several steps


def delay_gpu(chance: float = 0.05) -> None:
    """Delays the work that is queued on a GPU after this by some 10 ms."""
    if problems.DEVICE == "cuda" and delays.random() < chance:
        torch.cuda._sleep(20_000_000)


for step in range(steps):
    exchange.publish()
    delay_gpu(1.0 if step == 0 else 0.05)
    if step == 0:  # allocates as much memory as a received vector, and frees it while work on it is still queued
        torch.full_like(net.weights, -1.0)
    if delays.random() < delay_chance:
        time.sleep(delays.random() * longest_delay * learners.rank)
    exchange.mix()
    expected = sum(weight * constant(k, step) for k, weight in graph.row(step, learners.rank).items())
    read = net.weights.detach()
    assert torch.equal(read, torch.full_like(read, read[0].item())), (
        f"learner {learners.rank}, step {step}: torn, {read.unique()}"
    )
    assert abs(read[0].item() - expected) <= 1e-6, (
        f"learner {learners.rank}, step {step}: stale, {read[0]}, expected {expected}"
    )
    delay_gpu()
    read.fill_(constant(learners.rank, step + 1))
exchange.close()
if learners.rank == 0:
    print(f"{steps * learners.size} exchanges by {exchange.route}, none torn or stale")
