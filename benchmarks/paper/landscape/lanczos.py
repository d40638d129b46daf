"""The Lanczos iteration: approximate eigenvalues of a symmetric matrix A from its products with vectors."""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from horovod_dpsgd.diagnostics.derivatives import Product

INVARIANT = 1e-10  # relative to A: if the remainder is smaller, the Krylov space is invariant, and nothing is left


@dataclass(frozen=True)
class Ritz:
    """Ritz values: the eigenvalues of the tridiagonal matrix. Those at both ends converge first to eigenvalues of A.

    Attributes:
        values: The Ritz values, in ascending order.
        errors: For each value, a bound on its distance to an eigenvalue of A.
        weights: For each value, the squared component of the (normalized) starting vector along its Ritz vector.
    """

    values: np.ndarray
    errors: np.ndarray
    weights: np.ndarray

    @property
    def scale(self) -> float:
        return float(np.abs(self.values).max())


def lanczos(product: Product, start: Tensor, steps: int) -> Iterator[Ritz]:
    """Yield the Ritz values after 1, 2, ... products. End after `steps` products, or when the Krylov space is complete.

    Every vector is orthogonalized against all before it, twice: otherwise spurious copies of eigenvalues appear. This
    keeps `steps` vectors in the dtype of `start`. Multiple eigenvalues appear only once. (Golub and Van Loan, Matrix
    Computations, Section 10.3.)
    """
    norm = start.norm()
    if not norm > 0:
        raise ValueError("the Lanczos iteration cannot start from zero")
    basis = start.new_empty(steps, len(start))
    v = start / norm
    diagonal: list[float] = []
    off_diagonal: list[float] = []
    for step in range(steps):
        basis[step] = v
        w = product(v).to(v.dtype)
        diagonal.append(float(w @ v))
        for _ in range(2):
            previous = basis[: step + 1]
            w = w - previous.T @ (previous @ w)
        remainder = float(w.norm())
        if not np.isfinite(remainder):
            raise FloatingPointError("a product with the matrix is not finite")
        values, vectors = np.linalg.eigh(np.diag(diagonal) + np.diag(off_diagonal, -1))  # it reads the lower triangle
        ritz = Ritz(values, remainder * np.abs(vectors[-1]), vectors[0] ** 2)
        yield ritz
        if remainder <= INVARIANT * max(ritz.scale, torch.finfo(v.dtype).tiny):
            return
        off_diagonal.append(remainder)
        v = w / remainder
