"""DPSGD over MPI equals eq. 2 in one process, for every topology, and for three optimizers with one of them."""

import sys
from functools import partial

import torch

from horovod_dpsgd import topology
from horovod_dpsgd.algorithms import Settings
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.job.learners import Learners
from tests.support import problems

STEPS = 6
CLIP_NORM = {"momentum": 0.5}  # by optimizer; the others do not clip


def expected(optimizer: str, graph: topology.Topology) -> torch.Tensor:
    """The states of all learners' models."""
    nets = problems.reference_dpsgd(optimizer, graph, STEPS, CLIP_NORM.get(optimizer))
    return torch.stack([problems.state(net) for net in nets])


def check(learners: Learners) -> None:
    graphs = {
        name: topology.create(name, learners.size, seed=3, node_of=learners.node_of) for name in topology.TOPOLOGIES
    }
    wanted = [(name, "momentum") for name in graphs] + [("matching", "sgd"), ("matching", "adam")]
    references = {f"{name} {optimizer}": partial(expected, optimizer, graphs[name]) for name, optimizer in wanted}
    for case, reference in problems.divided(learners, references).items():
        name, optimizer = case.split()
        net = problems.model()
        weights = [p for p in net.parameters() if p.requires_grad]
        settings = Settings(graphs[name], clip_norm=CLIP_NORM.get(optimizer))
        algorithm = DPSGD(problems.OPTIMIZERS[optimizer](weights), net, learners, settings)
        for step in range(STEPS):
            algorithm.begin_step()
            algorithm.optimizer.zero_grad()
            problems.loss(net, problems.batch(step, learners.rank)).backward()
            algorithm.end_step()
            assert algorithm.exchange.step == step + 1, "one step of the topology per step of the optimizer"
        problems.assert_same(net, reference[learners.rank])
        with algorithm.averaged():
            problems.assert_same(net, reference.mean(0))
        problems.assert_same(net, reference[learners.rank])
        algorithm.close()
        problems.assert_same(net, reference[learners.rank])
        if learners.rank == 0:
            print(f"{case} {learners.size} equal")


problems.on_each(problems.parser().parse_args().nodes, check)
assert not any(name.startswith("horovod.") for name in sys.modules), "Horovod's background thread would cost CPU time"
