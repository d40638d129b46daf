"""AD-PSGD with injected delays: no average is torn, and the sum of all learners' weights is exact.

The weights of a learner are one number repeated. A vector with two different values means that two learners averaged it
at the same time. All numbers are multiples of a power of two, large enough that no sum, half or difference is rounded.
The sum over all learners must therefore equal the initial sum plus all updates, to the last bit.

usage: adpsgd_keeps_the_mean.py STEPS NUMEL [--nodes 011 ...] [--device cuda]
"""

import random
import time
from fractions import Fraction

import torch
from torch import nn

from horovod_dpsgd import topology
from horovod_dpsgd.algorithms.adpsgd import ADPSGD, initiates
from horovod_dpsgd.algorithms.base import Settings
from horovod_dpsgd.gossip import PairAveraging
from horovod_dpsgd.gossip.async_pairs.pair_coding import PairCoding
from horovod_dpsgd.gossip.codecs.codec import CopyCodec
from horovod_dpsgd.job.groups import mpi
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.mixing import Mixing
from horovod_dpsgd.parameters import FlatParameters
from tests.support import problems

mpi.LARGEST = 2**20  # so that weights travel in several messages
# Measured times decide which averages are skipped, and the size of the messages of "auto". It mostly needs 20 steps,
# but 1,700 if a busy machine keeps them at one chunk. tests/simulation allows 60, on a virtual clock
MAX_STEPS = {"bfloat16": 60, 16: 240, "auto": 5000}

parser = problems.parser()
parser.add_argument("steps", type=int)
parser.add_argument("numel", type=int)
given = parser.parse_args()


def check(learners: Learners) -> None:
    net = nn.Module()
    net.weights = nn.Parameter(
        torch.full((given.numel,), float(3 * learners.rank), dtype=torch.float64, device=problems.DEVICE)
    )
    parameters = FlatParameters(net)
    graph = topology.create("matching", learners.size, seed=11)
    exact = PairCoding(parameters, lambda: CopyCodec(parameters), False, graph, learners.rank)
    pairs = PairAveraging(learners, parameters, False, exact)
    delays = random.Random(learners.rank)
    weights = net.weights.detach()
    added = 3 * learners.rank
    for step in range(given.steps):
        partner = graph.partner(step, learners.rank)
        pairs.begin(partner if partner is not None and initiates(learners.rank, partner, step) else None)
        if delays.random() < 0.5:
            time.sleep(delays.random() * 5e-3 * learners.rank)  # the higher ranks fall behind
        number = delays.randrange(8)
        added += number
        with pairs.mixed():
            weights.add_(number)
            if delays.random() < 0.5:
                time.sleep(delays.random() * 1e-3)
        assert (weights == weights[0]).all(), f"learner {learners.rank}, step {step}: {weights.unique()}"
        if step == given.steps // 2:
            pairs.settle()
            assert torch.equal(weights.cpu(), pairs.shared[: given.numel]), "no learner averages before all are settled"
            learners.barrier()
    pairs.settle()
    assert torch.equal(weights.cpu(), pairs.shared[: given.numel])
    total = sum(Fraction(x) for x in learners.gather(pairs.shared[0].item()))
    assert total == sum(learners.gather(added)), f"the sum is {total}, expected {sum(learners.gather(added))}"
    averages = learners.gather(pairs.averages)
    assert sum(averages) == 2 * (given.steps * (learners.size // 2) - sum(learners.gather(pairs.skipped))), averages
    assert sum(pairs.staleness.values()) == given.steps
    assert sum(changes * count for changes, count in pairs.staleness.items()) <= pairs.averages
    pairs.close()
    assert (net.weights == net.weights[0]).all()
    if learners.rank == 0:
        print("exact after", averages)
    if learners.nodes == 3 == learners.size:
        for compression, max_steps in MAX_STEPS.items():
            check_compressed(learners, compression, max_steps)


def check_compressed(learners: Learners, compression: str | int, max_steps: int) -> None:
    """Learners take one step apart, and then only average until an eighth of their distance is left."""
    net = nn.ParameterList([torch.zeros(4000, device=problems.DEVICE)])
    settings = Settings.of(topology.create("ring", learners.size), Mixing(compression))
    algorithm = ADPSGD(torch.optim.SGD(net.parameters(), lr=1), net, learners, settings)
    net[0].grad = torch.randn(4000, generator=torch.Generator().manual_seed(learners.rank)).to(problems.DEVICE)
    mean = -learners.mean(net[0].grad)
    for step in range(max_steps):
        algorithm.begin_step()
        algorithm.end_step(update=step == 0)
        if step % 2:
            algorithm.settle()
            distance = max(learners.gather((net[0] - mean).std().item()))
            if distance < 0.1:
                break
    assert distance < 0.1, (compression, distance)
    torch.testing.assert_close(learners.mean(net[0].detach()), mean, rtol=0, atol=1e-5)
    assert compression != 16 or algorithm.bytes_sent(0, between_nodes=True) <= 4 * 4000 / 16
    algorithm.close()


problems.on_each(given.nodes, check)
