"""The one choice of what crosses between hosts."""

import pytest
import torch

from benchmarks.measurements.stacked.learners import mix_a_share
from horovod_dpsgd.algorithms import Settings
from horovod_dpsgd.algorithms.traffic.auto_topology import MIN_WEIGHTS, Job, Named, choose
from horovod_dpsgd.mixing import Mixing
from horovod_dpsgd.topology import Hierarchical, shares_of

TWO_HOSTS = (0, 0, 1, 1)


def job(*ranks_of_hosts, weights=MIN_WEIGHTS, is_sgd=False, is_collective=True):
    node_of = [host for host, ranks in enumerate(ranks_of_hosts) for _ in range(ranks)]
    return Job(node_of, weights, is_sgd, is_collective)


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        (job(8), ("matching", "none", 1)),
        (job(8, 8, weights=MIN_WEIGHTS - 1), ("matching", "none", 1)),
        (job(8, 8), ("matching", 32, 8)),
        (job(8, 8, 8), ("doubling", 32, 8)),
        (job(8, 4), ("doubling", 32, 4)),
        (job(3, 2), ("doubling", 32, 1)),
        (job(1, 1), ("matching", 32, 1)),
        (job(8, 8, is_collective=False), ("doubling", 32, 1)),
        (job(8, 3, is_sgd=True), ("hierarchical", 4, 1)),
        (job(1, 1, 1, 1, is_sgd=True), ("doubling", 32, 1)),
        (job(2, 1, is_sgd=True), ("doubling", 32, 1)),
    ],
)
def test_the_choice_follows_the_hosts_and_the_optimizer(facts, expected):
    assert choose(Named(), facts, lambda _: True) == expected


@pytest.mark.parametrize(
    ("named", "is_sgd", "expected"),
    [
        (Named(topology="ring"), False, ("ring", "none", 1)),
        (Named(compression="none"), False, ("matching", "none", 4)),
        (Named(compression=64), False, ("doubling", 64, 4)),
        (Named(ranks_per_learner=1), False, ("doubling", 32, 1)),
        (Named(ranks_per_learner=12), False, ("matching", "none", 12)),
        (Named(ranks_per_learner=4), True, ("doubling", 32, 4)),
        (Named(compression=8), True, ("hierarchical", 8, 1)),
        (Named(compression=16), True, ("doubling", 16, 1)),
    ],
)
def test_what_the_user_names_wins(named, is_sgd, expected):
    assert choose(named, job(4, 4, 4, is_sgd=is_sgd), lambda _: True) == expected


def test_a_choice_that_other_options_rule_out_gives_way_to_the_next():
    assert choose(Named(), job(4, 4), lambda traffic: traffic.ranks_per_learner == 1) == ("doubling", 32, 1)
    assert choose(Named(), job(4, 4), lambda traffic: traffic.compression == "none") == ("matching", "none", 4)
    assert choose(Named(), job(4, 4, is_sgd=True), lambda traffic: traffic.topology != "hierarchical")[0] == "doubling"


def test_compression_gives_shares_to_a_copy_of_the_topology_and_needs_no_codec():
    graph = Hierarchical(4, node_of=TWO_HOSTS)
    settings = Settings.of(graph, Mixing(2.5, local_steps=2))
    assert (shares_of(settings.topology), settings.compressed, shares_of(graph)) == (3, False, 1)


@pytest.mark.parametrize("shares", [1, 4, 16])
@pytest.mark.parametrize(("curvature", "is_stable"), [(0.95, True), (1.3, False)])
def test_shares_are_stable_up_to_the_same_learning_rate_as_whole_weights(shares, curvature, is_stable):
    """Eq. 2 on a quadratic whose Hessian couples the shares. Its limit is learning rate x curvature = 1."""
    torch.manual_seed(0)
    rotation, _ = torch.linalg.qr(torch.randn(32, 32, dtype=torch.float64))
    hessian = rotation @ torch.linspace(0.2, curvature, 32, dtype=torch.float64).diag() @ rotation.T
    graph = Hierarchical(4, node_of=TWO_HOSTS).compressed(shares)
    weights = torch.randn(4, 32, dtype=torch.float64)
    for step in range(200):
        gradients = weights @ hessian
        mix_a_share(weights, graph, step)
        weights -= gradients
    assert weights.norm() < 1e-3 if is_stable else weights.norm() > 1e3
