"""The largest stable rate agrees with eq. 2, run step by step on a quadratic loss."""

import numpy as np
import pytest

from benchmarks.paper.landscape.stability import largest_stable_rate
from horovod_dpsgd import topology

CURVATURE = 4.0


def test_known_limits():
    complete, ring = topology.create("complete", 5), topology.create("ring", 6)
    assert largest_stable_rate(CURVATURE) == pytest.approx(2 / CURVATURE, rel=1e-5)
    assert largest_stable_rate(CURVATURE, 0.9) == pytest.approx(3.8 / CURVATURE, rel=1e-5)
    assert largest_stable_rate(CURVATURE, 0.0, complete) == pytest.approx(1 / CURVATURE, rel=1e-5)
    assert largest_stable_rate(CURVATURE, 0.9, complete) == pytest.approx(1.9 / CURVATURE, rel=1e-5)
    assert largest_stable_rate(CURVATURE, 0.0, ring) == pytest.approx((1 - 1 / 3) / CURVATURE, rel=1e-5)
    assert largest_stable_rate(CURVATURE, 0.0, topology.create("complete", 1)) == pytest.approx(0.5, rel=1e-5)


def final_square(graph, rate, momentum, runs=200, steps=400):
    """Runs eq. 2 on the loss h w^2 / 2; returns by how much the logarithm of the weights grows in a step."""
    w = np.random.default_rng(0).normal(size=(graph.size, runs))
    v, logarithm = np.zeros_like(w), 0.0
    for step in range(steps):
        v = momentum * v + CURVATURE * w
        w = graph.matrix(step) @ w - rate * v
        size = np.sqrt(np.mean(w**2) + np.mean(v**2))
        w, v, logarithm = w / size, v / size, logarithm + np.log(size)
    return logarithm / steps


@pytest.mark.parametrize("momentum", [0.0, 0.9])
@pytest.mark.parametrize("name", ["complete", "ring", "exponential", "hierarchical"])
def test_weights_grow_beyond_the_limit_and_shrink_below(name, momentum):
    graph = topology.create(name, 8, seed=1, node_of=(0, 0, 1, 1, 2, 2, 3, 3))
    limit = largest_stable_rate(CURVATURE, momentum, graph)
    assert final_square(graph, 0.97 * limit, momentum) < 0 < final_square(graph, 1.03 * limit, momentum)


@pytest.mark.parametrize("momentum", [0.0, 0.9])
@pytest.mark.parametrize("name", ["matching", "random-ring"])
def test_the_mean_square_decides_for_random_partners(name, momentum):
    """One step's growth of the mean square, averaged over many steps from the direction that grows fastest."""
    graph = topology.create(name, 8, seed=1)
    limit = largest_stable_rate(CURVATURE, momentum, graph)
    for rate, grows in ((0.97 * limit, False), (1.03 * limit, True)):
        second = np.zeros((16, 16))  # E[(w, v) (w, v)'], by exact averages over the matrices of many steps
        second[:8, :8] = np.eye(8) - 1 / 8
        steps = []
        for step in range(1000):
            eye = np.eye(8)
            steps.append(
                np.block(
                    [
                        [graph.matrix(step) - rate * CURVATURE * eye, -rate * momentum * eye],
                        [CURVATURE * eye, momentum * eye],
                    ]
                )
            )
        steps = np.array(steps)
        for _ in range(60):
            second = np.mean(steps @ second @ steps.transpose(0, 2, 1), axis=0)
            size = np.trace(second)
            second /= size
        assert (size > 1) == grows
