"""DPSGD that mixes moments equals a single-process reference, also when it resumes from a state saved half-way."""

from functools import partial

import torch

from horovod_dpsgd import topology
from horovod_dpsgd.algorithms import Settings
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.job.learners import Learners
from tests.support import problems

STEPS, HALF = 12, 5
CLIP_NORM = 0.5
TOPOLOGIES = ("matching", "ring", "complete", "hierarchical")  # one for each kind of exchange


def start(learners: Learners, name: str, optimizer: str) -> DPSGD:
    net = problems.model()
    weights = [p for p in net.parameters() if p.requires_grad]
    graph = topology.create(name, learners.size, seed=3, node_of=learners.node_of)
    settings = Settings(graph, clip_norm=CLIP_NORM, mix_moments=True)
    return DPSGD(problems.OPTIMIZERS[optimizer](weights), net, learners, settings)


def train(algorithm: DPSGD, steps: int) -> None:
    while algorithm.step < steps:
        step = algorithm.step
        algorithm.begin_step()
        algorithm.optimizer.zero_grad()
        problems.loss(algorithm.model, problems.batch(step, algorithm.learners.rank)).backward()
        algorithm.end_step()


def expected(learners: Learners, name: str, optimizer: str) -> torch.Tensor:
    """The states of all learners' models."""
    graph = topology.create(name, learners.size, seed=3, node_of=learners.node_of)
    nets = problems.reference_dpsgd(optimizer, graph, STEPS, CLIP_NORM, mix_moments=True)
    return torch.stack([problems.state(net) for net in nets])


def check(learners: Learners) -> None:
    cases = [f"{name} {optimizer}" for name in TOPOLOGIES for optimizer in ("momentum", "adam")]
    for case, reference in problems.divided(
        learners, {case: partial(expected, learners, *case.split()) for case in cases}
    ).items():
        name, optimizer = case.split()
        algorithm = start(learners, name, optimizer)
        train(algorithm, HALF)
        state = algorithm.state_dict()
        for moments in state["optimizer"]["state"].values():
            assert all(each.untyped_storage().nbytes() == each.nbytes for each in moments.values()), "not a view"
        if name != "hierarchical":  # its learners share the work in slightly unequal pieces
            vectors = 3 if optimizer == "adam" else 2
            more = algorithm.bytes_sent(HALF) - vectors * algorithm.exchange.bytes_sent(HALF)
            assert abs(more) <= 3, "weights and one or two moments; the bytes of an all-reduce are rounded"
        train(algorithm, STEPS)
        problems.assert_same(algorithm.model, reference[learners.rank])
        algorithm.load_state_dict(state)
        train(algorithm, STEPS)
        problems.assert_same(algorithm.model, reference[learners.rank])
        algorithm.close()
        held = [each for each in algorithm.optimizer.state.values() if each]
        assert held and all(torch.isfinite(value).all() for each in held for value in each.values())
        if learners.rank == 0:
            print(f"{case} {learners.size} equal")


problems.on_each(problems.parser().parse_args().nodes, check)
