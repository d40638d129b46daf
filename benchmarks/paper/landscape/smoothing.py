"""Estimate the smoothed loss of Theorem 1, and how smooth a loss is.

Theorem 1: if learners are distributed as N(0, sigma^2 I) around w, DPSGD minimizes a smoothed loss

    L~(w) = E[L(w + d)],  d ~ N(0, sigma^2 I).

L~ is 2G/sigma-smooth if L is G-Lipschitz, however smooth L itself is. (f is l-smooth if |grad f(x) - grad f(y)| <=
l |x - y| for all x, y. A learning rate up to 1/l is safe.)

sigma is the standard deviation of one weight. The paper writes sigma_w both for this and, after eq. 5, for the square
root of Tr C, which is larger: Tr C = sigma^2 d / n for n learners with d weights each.

l and G are suprema over all points, and only some points can be measured, so measured values are lower bounds.
`local_smoothness` searches for the worst direction at w.
"""

from collections.abc import Iterator
from typing import NamedTuple

import torch
from torch import Tensor

from benchmarks.paper.landscape.objective import Objective, mean_and_error
from horovod_dpsgd.job.seeds import generator


class Smoothed(NamedTuple):
    """Monte Carlo estimates of L~ and its gradient at a point, with standard errors (NaN for a single pair of draws).

    Attributes:
        gradient_error: The square root of the expected |gradient - true gradient|^2.
        steepest: The largest gradient norm of L at the points drawn, a lower bound of G.
    """

    loss: float
    loss_error: float
    gradient: Tensor  # [numel]
    gradient_error: float
    steepest: float


class Smoothness(NamedTuple):
    """|grad f(w + u) - grad f(w)| / |u| in the worst direction u found, and its standard error (0 if f is L itself)."""

    value: float
    error: float


def smoothed(objective: Objective, w: Tensor, sigma: float, pairs: int, seed: int) -> Smoothed:
    """Estimate L~ and its gradient at w from antithetic pairs of draws, d and -d: terms linear in d cancel."""
    losses: list[float] = []
    mean = torch.zeros_like(w)
    squares = 0.0
    slopes: list[Tensor] = []
    for number, d in enumerate(_draws(objective, sigma, pairs, seed), 1):
        (loss, g), (opposite_loss, opposite_g) = (objective.loss_and_gradient(w + shift) for shift in (d, -d))
        losses.append((loss + opposite_loss) / 2)
        pair_mean = (g + opposite_g) / 2
        deviation = pair_mean - mean
        mean += deviation / number
        squares += float(deviation @ (pair_mean - mean))  # running sum of squared deviations (Welford 1962)
        slopes += [g.norm(), opposite_g.norm()]
    error = (squares / (pairs * (pairs - 1))) ** 0.5 if pairs > 1 else float("nan")
    return Smoothed(*mean_and_error(losses), mean, error, float(torch.stack(slopes).max()))


def local_smoothness(
    objective: Objective,
    w: Tensor,
    radius: float,
    sigma: float = 0.0,
    pairs: int = 8,
    iterations: int = 15,
    seed: int = 0,
) -> Smoothness:
    """Measure how fast the gradient of L (sigma = 0) or of L~ changes at w, over the distance `radius`.

    The worst direction is found by the power method on finite differences: u <- radius (grad f(w + u) - grad f(w)) /
    |...|. For a small radius it converges to the Hessian's eigenvector of largest eigenvalue in modulus.

    For L~ the direction is found with some draws, and the change along it measured with new ones. Otherwise a chance
    agreement with the draws would make L~ look less smooth. The result is a lower bound, in expectation.
    """
    before = _mean_gradient(objective, w, sigma, pairs, seed)
    direction = objective.gaussian(generator("direction of smoothness", seed))
    direction /= direction.norm()
    for _ in range(iterations):
        u = radius * direction
        change = _mean_gradient(objective, w + u, sigma, pairs, seed) - before
        length = float(change.norm())
        if not length > 0:
            return Smoothness(length, 0.0)  # 0, or NaN
        direction = change / length
    if sigma == 0:
        return Smoothness(length / radius, 0.0)
    values = []
    for d in _draws(objective, sigma, pairs, seed, fresh=True):
        changes = [objective.gradient(w + u + shift) - objective.gradient(w + shift) for shift in (d, -d)]
        values.append(float(direction @ (changes[0] + changes[1])) / (2 * radius))
    return Smoothness(*mean_and_error(values))


def path_smoothness(objective: Objective, before: Tensor, after: Tensor) -> float:
    """Return |grad L(after) - grad L(before)| / |after - before| for two points of a training run."""
    return float((objective.gradient(after) - objective.gradient(before)).norm() / (after - before).norm())


def bound(lipschitz: float, sigma: float) -> float:
    """Return the bound of Theorem 1 on the smoothness of L~: 2G/sigma (by Lemma 2 of the paper's reference 39)."""
    return 2 * lipschitz / sigma if sigma > 0 else float("inf")


def _mean_gradient(objective: Objective, w: Tensor, sigma: float, pairs: int, seed: int) -> Tensor:
    if sigma == 0:
        return objective.gradient(w)
    total = torch.zeros_like(w)
    for d in _draws(objective, sigma, pairs, seed):
        total += objective.gradient(w + d) + objective.gradient(w - d)
    return total / (2 * pairs)


def _draws(objective: Objective, sigma: float, pairs: int, seed: int, fresh: bool = False) -> Iterator[Tensor]:
    """Yield `pairs` vectors d, the same for the same seed.

    Args:
        fresh: Draw from another random stream.
    """
    numbers = generator("smoothing", seed, int(fresh))
    for _ in range(pairs):
        yield sigma * objective.gaussian(numbers)
