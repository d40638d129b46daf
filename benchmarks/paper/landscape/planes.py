"""Directions and planes in weight space on which to plot the loss (Li et al. 2018; Appendix C, E.4).

Points and directions are flat weights [numel]. The loss at a point is `objective.loss(origin + x * direction + ...)`.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from benchmarks.paper.landscape.objective import Objective

TINY = 1e-10


def filter_normalized(objective: Objective, w: Tensor, numbers: torch.Generator) -> Tensor:
    """Return a random direction whose filters have the same norms as those of w (Li et al. 2018, Section 4).

    The direction is Gaussian. Each filter, a slice along the first dimension, is scaled to the norm of this filter in
    w. The direction is 0 for parameters with one dimension: biases, and scales of normalization layers. This makes
    plots comparable between networks whose weights differ in scale, which has no meaning with ReLU.
    """
    direction = objective.gaussian(numbers)
    for part, weights in zip(objective.parameters.views(direction), objective.parameters.views(w), strict=True):
        if weights.dim() <= 1:
            part.zero_()
            continue
        inner = tuple(range(1, weights.dim()))
        norms = weights.square().sum(inner, keepdim=True).sqrt()
        part.mul_(norms / (part.square().sum(inner, keepdim=True).sqrt() + TINY))
    return direction


def plane(points: Sequence[Tensor], spare: Tensor) -> tuple[Tensor, Tensor, list[tuple[float, float]]]:
    """Return a plane through two or three points: directions u and v, and the coordinates (x, y) of each point.

    points[i] = points[0] + x u + y v. u and v are orthogonal and of equal length; u leads from points[0] to points[1],
    which has the coordinates (1, 0). With two points, v is the part of `spare` that is orthogonal to u. Raises
    ValueError if the points (or the spare direction) lie on one line.
    """
    origin = points[0]
    second = points[1]
    u = second - origin
    length = u.norm()
    towards = points[2] - origin if len(points) > 2 else spare
    v = towards - (towards @ u) / (u @ u) * u if length > 0 else towards
    if not (length > 0 and v.norm() > 1e-6 * towards.norm()):
        raise ValueError("a plane needs points that do not lie on one line")
    v = v * (length / v.norm())
    coordinates = [(float((p - origin) @ u / (u @ u)), float((p - origin) @ v / (v @ v))) for p in points]
    return u, v, coordinates


def between(one: Sequence[Tensor], other: Sequence[Tensor], share: float) -> list[Tensor]:
    """Return (1 - share) one + share other for each pair of tensors: weights and BatchNorm statistics."""
    return [a + share * (b - a) for a, b in zip(one, other, strict=True)]


def steps(low: float, high: float, points: int) -> list[float]:
    """Return equally spaced numbers, with both ends, rounded so that they can be written to a file exactly."""
    return [round(x, 9) for x in torch.linspace(low, high, points, dtype=torch.float64).tolist()]
