"""What topology="auto" chooses, and where its choice is stable."""

import pytest
import torch

from benchmarks.measurements.stacked.learners import mix_a_share
from horovod_dpsgd.algorithms import Settings
from horovod_dpsgd.algorithms.traffic import auto_topology
from horovod_dpsgd.mixing import Mixing
from horovod_dpsgd.topology import Hierarchical, shares_of

TWO_HOSTS, LARGE = (0, 0, 1, 1), 1_000_000


@pytest.mark.parametrize("node_of", [TWO_HOSTS, (0, 1, 0, 1, 1), (0, 0, 1, 1, 2, 2)])
@pytest.mark.parametrize("options", [{}, {"local_steps": 2, "mixing_delay": 1}, {"mix_after_update": True}])
def test_a_quarter_of_a_large_model_crosses_between_hosts_of_several_learners(node_of, options):
    assert auto_topology.choose(Mixing(**options), node_of, LARGE) == ("hierarchical", Mixing(4, **options))


@pytest.mark.parametrize(
    ("mixing", "node_of", "weights", "asynchronous"),
    [
        (Mixing(), TWO_HOSTS, LARGE - 1, False),
        (Mixing(), (0, 0, 0, 0), LARGE, False),
        (Mixing(), (0, 1, 2, 3), LARGE, False),
        (Mixing(), (0, 0, 0, 1), LARGE, False),
        (Mixing(), TWO_HOSTS, LARGE, True),
        (Mixing(64), TWO_HOSTS, LARGE, False),
        (Mixing("bfloat16"), TWO_HOSTS, LARGE, False),
        (Mixing(outer_lr=0.7), TWO_HOSTS, LARGE, False),
    ],
)
def test_anything_else_gets_matching_with_its_own_options(mixing, node_of, weights, asynchronous):
    assert auto_topology.choose(mixing, node_of, weights, asynchronous) == ("matching", mixing)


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
