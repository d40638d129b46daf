"""PyTorch's count of the in-place writes to a tensor."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor

from horovod_dpsgd.pytorch import private

PURPOSE = "keep learners in step when one skips an update"


def version(tensor: Tensor) -> int:
    return int(private(tensor, "_version", PURPOSE))


@contextmanager
def hidden_from_autograd(tensors: Iterable[Tensor]) -> Iterator[None]:
    """Let a backward pass that is still to come accept what the block writes to these tensors."""
    preserved = private(torch.autograd, "_unsafe_preserve_version_counter", PURPOSE)
    with ExitStack() as stack:
        for tensor in tensors:
            stack.enter_context(preserved(tensor))
        yield
