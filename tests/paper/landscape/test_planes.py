"""Directions and planes through a loss landscape."""

from __future__ import annotations

import pytest
import torch
from support import known_landscapes
from support.known_landscapes import Quadratic, numbers, one_thread, symmetric  # noqa: F401
from torch import nn

from benchmarks.paper.landscape import planes
from benchmarks.paper.landscape.objective import Objective


def convolution():
    torch.manual_seed(2)
    net = nn.Sequential(nn.Conv2d(3, 5, 3), nn.BatchNorm2d(5), nn.Flatten(), nn.Linear(20, 7)).double()
    return Objective(net, lambda batch: net(batch[0]).square().mean(), [(torch.randn(2, 3, 4, 4).double(),)])


def test_every_filter_of_a_direction_is_as_long_as_that_of_the_weights():
    objective = convolution()
    w = objective.weights()
    direction = planes.filter_normalized(objective, w, numbers())
    for name, d, p in zip(
        objective.parameters.names, objective.parameters.views(direction), objective.parameters.views(w), strict=True
    ):
        if p.dim() == 1:
            assert not d.any(), name
        else:
            torch.testing.assert_close(d.flatten(1).norm(dim=1), p.flatten(1).norm(dim=1), msg=name)
    assert float(direction @ w / (w @ w)) < 0.5


def test_a_dead_filter_stays_dead():
    objective = convolution()
    w = objective.weights()
    objective.parameters.views(w)[0][2].zero_()
    direction = planes.filter_normalized(objective, w, numbers())
    assert not objective.parameters.views(direction)[0][2].any()
    assert direction.isfinite().all()


def test_of_a_network_whose_layers_are_rescaled_the_picture_is_the_same():
    """Scaling a ReLU layer up and the next layer down changes the size of the weights, but not the network."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(6, 8, bias=False), nn.ReLU(), nn.Linear(8, 3, bias=False)).double()
    batch = (torch.randn(10, 6, dtype=torch.float64),)
    objective = Objective(net, lambda b: net(b[0]).square().mean(), [batch])
    losses = []
    for _ in range(2):
        w = objective.weights()
        losses.append(objective.loss(w + 0.5 * planes.filter_normalized(objective, w, numbers(4))))
        with torch.no_grad():
            net[0].weight.mul_(10)
            net[2].weight.div_(10)
    assert losses[0] == pytest.approx(losses[1])
    assert losses[0] != pytest.approx(objective.loss(w))


def test_a_plane_goes_through_its_points_with_orthogonal_axes_of_one_length():
    one, two, three, spare = torch.randn(4, 50, generator=numbers(), dtype=torch.float64)
    for solutions_there in ([one, two, three], [one, two]):
        x, y, places = planes.plane(solutions_there, spare)
        assert float(x @ y) == pytest.approx(0, abs=1e-9)
        assert float(x.norm()) == pytest.approx(float(y.norm()))
        for solution, (across, up) in zip(solutions_there, places, strict=True):
            torch.testing.assert_close(one + across * x + up * y, solution)
        assert places[1] == pytest.approx((1, 0))
    with pytest.raises(ValueError, match="on one line"):
        planes.plane([one, two, (one + two) / 2], spare)
    with pytest.raises(ValueError, match="on one line"):
        planes.plane([one, one], spare)


def test_the_loss_of_a_quadratic_on_a_plane_is_the_quadratic():
    matrix = symmetric([3.0, 2.0, 1.0, 0.5, 0.2, 0.1, -1.0])
    objective = known_landscapes.objective(Quadratic(matrix))
    w, x, y = objective.weights(), objective.gaussian(numbers(1)), objective.gaussian(numbers(2))
    for a, b in ((0.0, 0.0), (0.7, -1.3)):
        dense = known_landscapes.dense(objective.parameters, w + a * x + b * y)
        assert objective.loss(w + a * x + b * y) == pytest.approx(float(dense @ matrix @ dense / 2))
