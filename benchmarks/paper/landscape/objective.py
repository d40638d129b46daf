"""The loss of a model on fixed samples, as a function of its flat weights."""

import math
import statistics
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from horovod_dpsgd.algorithms.averaging import restored
from horovod_dpsgd.diagnostics.derivatives import Product, gradient, hessian_product, twice_differentiable
from horovod_dpsgd.parameters import FlatParameters, running_statistics

Batch = tuple[Tensor, ...]


class Objective:
    """L(w) = mean over the samples of `batches`, for flat weights w [numel] in the layout of `parameters`.

    Returned vectors are float64, and 0 in the padding of the layout.

    Args:
        loss: Returns the model's mean loss on a batch. The model stays in its current mode (train or eval).

    Attributes:
        dimension: The number of weights, without padding.
        buffers: BatchNorm's running statistics.
    """

    def __init__(self, model: nn.Module, loss: Callable[[Batch], Tensor], batches: Sequence[Batch]) -> None:
        self._model = model
        self.parameters = FlatParameters(model)
        self.buffers = running_statistics(model)
        self.loss_of = loss
        self.batches = batches
        self.samples = sum(len(batch[0]) for batch in batches)
        self.dimension = sum(p.numel() for p in self.parameters.parameters)

    def loss(self, w: Tensor) -> float:
        with torch.no_grad(), self.at(w):
            return sum(len(batch[0]) * float(self.loss_of(batch)) for batch in self.batches) / self.samples

    def gradient(self, w: Tensor) -> Tensor:
        return self._mean(w, lambda value: gradient(self.parameters, value))

    def loss_and_gradient(self, w: Tensor) -> tuple[float, Tensor]:
        losses: list[float] = []

        def gradient_of(value: Tensor) -> Tensor:
            losses.append(float(value.detach()))
            return gradient(self.parameters, value)

        g = self._mean(w, gradient_of)
        sizes = [len(batch[0]) for batch in self.batches]
        return sum(size * value for size, value in zip(sizes, losses, strict=True)) / self.samples, g

    @contextmanager
    def hessian(self, w: Tensor) -> Iterator[Product]:
        """Give the function v -> H(w) v, valid inside the block.

        With a single batch the gradient is computed once, and its graph kept for all products: this saves a third of
        the time. With several batches it is computed anew for each product, to need no more memory than for one batch.
        """
        with twice_differentiable():
            if len(self.batches) > 1:
                yield lambda v: self._mean(w, lambda value: hessian_product(self.parameters, value)(v))
                return
            with self.at(w):
                product = hessian_product(self.parameters, self.loss_of(self.batches[0]))
                yield lambda v: product(v).double()

    def _mean(self, w: Tensor, vector_of: Callable[[Tensor], Tensor]) -> Tensor:
        """Return the mean over samples of `vector_of(loss)`, computed batch by batch at the weights w."""
        total = torch.zeros(self.parameters.numel, dtype=torch.float64, device=self.parameters.device)
        with self.at(w):
            for batch in self.batches:
                total += len(batch[0]) / self.samples * vector_of(self.loss_of(batch)).double()
        return total

    @contextmanager
    def at(self, w: Tensor) -> Iterator[None]:
        """Inside the block the model has the weights w. Afterwards its weights and buffers are restored."""
        with (
            restored(self._model.buffers()),
            self.parameters.holding(w.to(self.parameters.device, self.parameters.dtype)),
        ):
            yield

    def weights(self) -> Tensor:
        """Return the model's current weights."""
        return self.parameters.gather().double()

    def gaussian(self, numbers: torch.Generator) -> Tensor:
        """Return a vector of independent normal numbers, drawn on the CPU: the same on every device."""
        return self._vector(lambda p: torch.randn(p.shape, generator=numbers))

    def signs(self, numbers: torch.Generator) -> Tensor:
        """Return a vector of independent random signs, -1 or 1 (Rademacher)."""
        return self._vector(lambda p: torch.randint(0, 2, p.shape, generator=numbers).mul(2).sub(1))

    def _vector(self, draw: Callable[[Tensor], Tensor]) -> Tensor:
        parts = [draw(p).to(p.device, p.dtype) for p in self.parameters.parameters]
        return self.parameters.gather(parts).double()


def mean_and_error(values: Sequence[float]) -> tuple[float, float]:
    """Return the mean of independent values and its standard error: NaN for one value, and if any is not finite."""
    has_error = len(values) > 1 and all(map(math.isfinite, values))  # else statistics.stdev raises an exception
    return statistics.fmean(values), statistics.stdev(values) / math.sqrt(len(values)) if has_error else math.nan
