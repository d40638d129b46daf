"""Read small samples of tensors: enough to see what happens to weights, at almost no cost."""

from collections.abc import Sequence

import torch
from torch import Tensor

SIZE = 32  # numbers of each tensor, at most


def view(t: Tensor) -> Tensor:
    """Return a view [at most SIZE] of numbers spread over a tensor; empty if its memory is not plain or has gaps."""
    t = t.detach()
    is_plain = type(t) is Tensor and t.layout == torch.strided and t.is_floating_point() and t.itemsize > 1
    if not (is_plain and t.numel() and span(t) == t.numel()):
        return torch.empty(0, device=t.device)
    stride = 1
    if t.numel() > SIZE:
        stride = (t.numel() // SIZE - 1) | 1  # odd: an even one may stay in one column
    return t.as_strided((min(SIZE, t.numel()),), (stride,))


def span(t: Tensor) -> int:
    """Return the number of elements from the first of a tensor to the last, in memory."""
    return 1 + sum((size - 1) * stride for size, stride in zip(t.shape, t.stride(), strict=True))


class Sample:
    """A fixed sample of the elements of some tensors.

    Attributes:
        sizes: The number of sampled elements of each tensor. It is set by the first `read`.
    """

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self.tensors = tensors
        self._memory: list[int] = []

    def read(self) -> Tensor:
        """Return a copy of the numbers, on the tensors' device, with 0 for those that are infinite."""
        return self.copy().nan_to_num_(torch.nan, 0.0, 0.0)

    def copy(self) -> Tensor:
        """Return a copy of the numbers as they are, which takes one kernel on a GPU."""
        memory = [t.data_ptr() for t in self.tensors]
        if memory != self._memory:
            self._views = [view(t) for t in self.tensors]
            self._memory = memory
            self.sizes = [len(part) for part in self._views]
        return torch.cat(self._views)

    def norms(self, numbers: Tensor) -> Tensor:
        """Return the norm of each tensor's part of `numbers` [..., sum(sizes)], which must be in host memory."""
        owners = torch.arange(len(self.sizes), device="cpu").repeat_interleave(torch.tensor(self.sizes, device="cpu"))
        squares = numbers.new_zeros((*numbers.shape[:-1], len(self.sizes)), dtype=torch.float64)
        return squares.index_add_(-1, owners, numbers.double().square()).sqrt()
