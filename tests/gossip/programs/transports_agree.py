"""Training by one-sided MPI equals training by messages, bit for bit, and each job gets the transport that it should.

usage: transports_agree.py [--nodes 0011 ...]
"""

import copy
import os
from unittest import mock

import pytest
import torch
from torch import nn

from horovod_dpsgd import gossip, topology
from horovod_dpsgd.algorithms import Settings
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.gossip.transports import one_sided, put_window, shared_memory
from horovod_dpsgd.gossip.transports.messages import MPIMessages
from horovod_dpsgd.job.groups import openmpi
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.mixing import Mixing
from horovod_dpsgd.parameters import FlatParameters
from tests.support import problems

put_window.PIECE_BYTES = 500  # so that weights travel in more pieces than may be in flight
CASES = [
    ("matching", Mixing()),
    ("exponential", Mixing("bfloat16")),
    ("ring", Mixing(8)),
    ("complete", Mixing(8)),
    ("random-ring", Mixing(local_steps=3, mixing_delay=2)),
    ("hierarchical", Mixing(local_steps=2, mixing_delay=1, mixing_strength=0.5)),
    ("hierarchical", Mixing(3)),
]
SAVED_AT, STEPS = 4, 6


class OwnRing(topology.Ring):
    """A user's topology, which might have more partners in later steps."""


def train(learners: Learners, name: str, mixing: Mixing) -> tuple[torch.Tensor, str]:
    """Returns the final weights and the route. The last steps are repeated from a saved state."""
    net = problems.model()
    net.wide = nn.Parameter(torch.randn(1031, dtype=torch.float64))
    settings = Settings.of(topology.create(name, learners.size, seed=3, node_of=learners.node_of), mixing)
    optimizer = problems.OPTIMIZERS["momentum"]([p for p in net.parameters() if p.requires_grad])
    algorithm = DPSGD(optimizer, net, learners, settings)

    def take_steps(steps: range) -> torch.Tensor:
        for step in steps:
            algorithm.begin_step()
            optimizer.zero_grad()
            (problems.loss(net, problems.batch(step, learners.rank)) * net.wide.square().mean()).backward()
            algorithm.end_step()
        return problems.flat(net)

    take_steps(range(SAVED_AT))
    state = copy.deepcopy(algorithm.state_dict())
    weights = take_steps(range(SAVED_AT, STEPS))
    algorithm.load_state_dict(state)
    assert torch.equal(take_steps(range(SAVED_AT, STEPS)), weights), (name, mixing)
    algorithm.close()
    return weights, algorithm.exchange.route


def route(learners: Learners, graph: topology.Topology) -> str:
    """Returns how the weights of a tiny model leave the node. Most segments of `hierarchical` are empty."""
    weights = nn.ParameterList([torch.full((3,), float(learners.rank))])
    exchange = gossip.create(learners, FlatParameters(weights), graph)
    exchange.mix()
    exchange.close()
    expected = sum(share * k for k, share in graph.row(0, learners.rank).items())
    assert weights[0].tolist() == pytest.approx([expected] * 3)
    return exchange.route.removeprefix("shared memory and ")


def check_choices(learners: Learners) -> None:
    ring, complete = (topology.create(name, learners.size) for name in ("ring", "complete"))
    assert route(learners, ring) == "one-sided MPI"
    assert route(learners, OwnRing(learners.size)) == "MPI messages"
    are_two_equal_nodes = learners.node_of.count(0) == learners.node_of.count(1) == learners.size / 2
    assert route(learners, complete) == ("one-sided MPI" if are_two_equal_nodes else "all-reduce")
    with mock.patch.object(shared_memory, "free_space", return_value=(0, "/dev/shm")):
        assert route(learners, complete) == "all-reduce" or learners.size == 2
    with mock.patch.object(learners.group, "name", "Open MPI v4.1.8"):
        assert route(learners, ring) == "MPI messages"
        with one_sided.choosing("one-sided"):
            assert route(learners, ring) == "one-sided MPI"
    with mock.patch.dict(os.environ, {"DPSGD_TRANSPORT": "messages"} if learners.rank == 0 else {}):
        assert route(learners, ring) == "MPI messages"
    with one_sided.choosing("rma"), pytest.raises(MachineError, match="'rma': choose one-sided or messages"):
        route(learners, ring)


def check_several_networks(learners: Learners) -> None:
    """If one host has them, all learners time both transports, unless the user has chosen."""
    ring, timed = topology.create("ring", learners.size), one_sided._swap_seconds
    cases = [(1.2, "", "one-sided MPI"), (1.3, "", "MPI messages"), (9, "one-sided", "one-sided MPI")]
    for slowdown, choice, expected in cases:

        def seconds(learners, transports, *buffers, slowdown=slowdown):
            assert len(set(learners.gather(tuple(timed(learners, transports, *buffers))))) == 1
            return [slowdown if transport.name == "one-sided MPI" else 1 for transport in transports]

        with (
            mock.patch.object(openmpi, "may_divide_messages", return_value=learners.rank == 1),
            mock.patch.object(one_sided, "_swap_seconds", seconds),
            one_sided.choosing(choice),
        ):
            assert route(learners, ring) == expected


def check_unequal_messages(learners: Learners) -> None:
    """Weights that do not fit the partner's inbox are not put."""
    message, last = torch.zeros(50 + learners.rank), learners.size - 1
    with mock.patch.object(one_sided, "largest_payload", return_value=0):
        puts = one_sided.connect(learners, message, count=1)
    if learners.rank in (0, last):
        other = last - learners.rank
        with pytest.raises(RuntimeError, match=f"learner {other} expects {200 + 4 * other} bytes of weights"):
            list(puts.swap({other: message}, {other: puts.inboxes[0]}, 0))
    puts.close()


def check(learners: Learners) -> None:
    for case in CASES:
        with mock.patch.object(MPIMessages, "swap", side_effect=AssertionError("a two-sided message")):
            by_puts, way = train(learners, *case)
            with mock.patch.object(one_sided, "largest_payload", return_value=0):
                as_if_large, _ = train(learners, *case)
        with one_sided.choosing("messages"):
            by_messages, other_way = train(learners, *case)
        assert way.endswith("one-sided MPI") and other_way.endswith("MPI messages"), (case, way, other_way)
        assert torch.equal(by_puts, by_messages) and torch.equal(as_if_large, by_messages), case
    check_choices(learners)
    check_several_networks(learners)
    check_unequal_messages(learners)
    if learners.rank == 0:
        print("the transports agree")


problems.on_each(problems.parser().parse_args().nodes, check)
