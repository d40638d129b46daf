"""Extreme eigenvalues, trace and spectral density of the Hessian of a loss (Appendix C, E.4, E.5).

The Hessian itself is not formed, only its products with vectors. `apply` below is the function v -> H v, as in

    with objective.hessian(w) as apply: ...
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from torch import Tensor

from benchmarks.paper.landscape.lanczos import Product, Ritz, lanczos


@dataclass(frozen=True)
class Extremes:
    """The extreme eigenvalues of a Hessian.

    Attributes:
        top: The largest eigenvalues, descending.
        smallest: The smallest eigenvalue.
        error: A bound on the distance of each of these values to an eigenvalue.
        products: The number of Hessian-vector products that were computed.
    """

    top: list[float]
    smallest: float
    error: float
    products: int

    @property
    def negative_share(self) -> float:
        """|lambda_min / lambda_max| (Li et al. 2018, Section 6): near 0 where the loss is nearly convex.

        It is 0 without negative eigenvalues, and NaN without positive ones.
        """
        if self.top[0] <= 0:
            return math.nan
        return max(0.0, -self.smallest) / self.top[0]


def extreme_eigenvalues(
    apply: Product, start: Tensor, top: int = 1, tolerance: float = 1e-3, steps: int = 100
) -> Extremes:
    """Return the `top` largest eigenvalues and the smallest, by the Lanczos iteration from a random vector `start`.

    It ends when the errors of all are at most `tolerance` times the largest eigenvalue in modulus, or after `steps`
    products. Equal eigenvalues appear once. If there are fewer than `top` different ones, all are returned. Raises
    FloatingPointError if the loss is not finite.
    """
    for products, ritz in enumerate(lanczos(apply, start, steps), 1):
        errors = np.concatenate([ritz.errors[:1], ritz.errors[-top:]])
        if products > top and errors.max() <= tolerance * ritz.scale:
            break
    return Extremes(ritz.values[: -top - 1 : -1].tolist(), float(ritz.values[0]), float(errors.max()), products)


def trace_probe(apply: Product, signs: Tensor) -> float:
    """Return v . H v for a vector v of random signs. Its expectation is the trace (Hutchinson 1990).

    `objective.mean_and_error` of several such values estimates the trace and its standard error.
    """
    return float(signs @ apply(signs).to(signs.dtype))


def density_probe(apply: Product, start: Tensor, steps: int = 80) -> Ritz:
    """Return nodes and weights of the spectral measure of the random vector `start`, from `steps` products.

    The mean of such measures over Gaussian vectors is the distribution of the eigenvalues (stochastic Lanczos
    quadrature, Ubaru et al. 2017; for Hessians Ghorbani et al. 2019).
    """
    *_, ritz = lanczos(apply, start, steps)
    return ritz


def density(probes: Sequence[tuple[np.ndarray, np.ndarray]], at: np.ndarray, width: float) -> np.ndarray:
    """Return the density of eigenvalues at the points `at` [m], from the (nodes, weights) of probes.

    Each node is smoothed to a Gaussian of standard deviation `width`. The density integrates to 1.
    """
    total = np.zeros(len(at))
    for nodes, weights in probes:
        gaussians = np.exp(-0.5 * ((at[:, None] - nodes[None]) / width) ** 2) / (width * math.sqrt(2 * math.pi))
        total += gaussians @ weights
    return total / len(probes)
