"""`hierarchical` with compression: each node averages all weights, and a share of them crosses in each step.

usage: shares_cross.py [--nodes 0011 ...] [--device cuda]
"""

import math
from unittest import mock

import torch
from torch import nn

from benchmarks.measurements.stacked.learners import mix_a_share
from horovod_dpsgd import gossip, topology
from horovod_dpsgd.gossip.transports import shared_memory
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import FlatParameters
from tests.support import problems

NUMEL = 3 * 1024  # so that segments are equal, and the flat buffer has no padding


def without_memory(*arguments):
    with mock.patch.object(shared_memory, "free_space", return_value=(0, "/dev/shm")):
        return gossip.create(*arguments)


def start(learners: Learners, make, ratio: float, dtype=torch.float64, numel=NUMEL):
    weights = nn.Parameter(torch.zeros(numel, dtype=dtype, device=problems.DEVICE))
    graph = topology.Hierarchical(learners.size, seed=1, node_of=learners.node_of).compressed(ratio)
    return weights.data, graph, make(learners, FlatParameters(nn.ParameterList([weights])), graph)


def step(learners: Learners, exchange, weights: torch.Tensor, values: torch.Tensor) -> tuple[torch.Tensor, ...]:
    """Mixes these values. Returns the weights of all learners before and afterwards."""
    weights.copy_(values)
    before = torch.stack(learners.gather(weights.cpu().double()))
    exchange.publish()
    exchange.mix()
    return before, torch.stack(learners.gather(weights.cpu().double()))


def check_matrices(learners: Learners, make, ratio: float) -> str:
    """Each weight is mixed by T, or else by the mean of its node. Returns the route."""
    weights, graph, exchange = start(learners, make, ratio)
    same_node = torch.tensor(learners.node_of)[:, None] == torch.tensor(learners.node_of)
    in_nodes = same_node.double() / same_node.sum(1, keepdim=True)
    crossings = torch.zeros(NUMEL)
    for number in range(math.ceil(ratio)):
        before, after = step(learners, exchange, weights, torch.randn(NUMEL))
        is_node_mean = torch.isclose(after, in_nodes @ before, rtol=0, atol=1e-12)
        is_mixed = torch.isclose(after, torch.from_numpy(graph.matrix(number)) @ before, rtol=0, atol=1e-12)
        assert (is_node_mean | is_mixed).all()
        torch.testing.assert_close(after.mean(0), before.mean(0), rtol=0, atol=1e-12)

        has_crossed = ~is_node_mean[learners.rank]
        crossings += has_crossed
        sent = sum(learners.gather_on_node(exchange.bytes_sent(number, between_nodes=True)))
        assert sent == 8 * has_crossed.sum() and has_crossed.sum() <= NUMEL / ratio + learners.size
        if learners.node_of in ((0, 0, 1, 1), (0, 1, 0, 1)) and ratio == 4:
            mix_a_share(before, graph, number)
            torch.testing.assert_close(before, after, msg="the simulation of the measurements differs")
    exchange.close()
    assert learners.nodes != 2 or crossings.eq(1).all(), "every weight crosses once in a round"
    return exchange.route


def check_16_bit_sums(learners: Learners, make) -> None:
    weights, _, exchange = start(learners, make, 2, torch.bfloat16)
    for _ in range(2):
        before, after = step(learners, exchange, weights, 1.5 + 2.0**-7 * torch.randint(12, (NUMEL,)))
        errors = (after - before).sum(0) / 2.0**-7
        assert errors.abs().max() <= 1 and errors.mean().abs() < 0.1, errors
        assert after.std(0).mean() < before.std(0).mean()
    exchange.close()


def check_a_diverged_node(learners: Learners, make) -> None:
    """Its NaNs stay there, although the share is so small that a sample of the weights would miss it."""
    weights, _, exchange = start(learners, make, 5000, numel=64_000)
    is_healthy = torch.tensor(learners.node_of) != 0
    for _ in range(2):
        values = torch.full((64_000,), 1.0 if is_healthy[learners.rank] else math.nan)
        _, after = step(learners, exchange, weights, values)
        torch.testing.assert_close(after[is_healthy], torch.ones_like(after[is_healthy]))
    exchange.close()


def check(learners: Learners) -> None:
    problems.seed(learners.rank)
    if problems.DEVICE == "cuda":
        torch.cuda.set_device(learners.rank % torch.cuda.device_count())
    routes = []
    for make in (gossip.create, without_memory):
        check_matrices(learners, make, 2.5)
        routes.append(check_matrices(learners, make, 4))
        check_16_bit_sums(learners, make)
        check_a_diverged_node(learners, make)
    if learners.rank == 0:
        print("shares cross by", " or ".join(routes))


problems.on_each(problems.parser().parse_args().nodes, check)
