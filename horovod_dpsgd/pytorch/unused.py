"""Let DistributedDataParallel average zeros for parameters that a forward pass has not used.

Its `find_unused_parameters` costs another all-reduce, and warns on every rank if a model uses all its parameters.
"""

from collections.abc import Sequence
from typing import Any

from torch import Tensor, autograd
from torch.utils._pytree import tree_map_only


def reaching(parameters: Sequence[Tensor], output: Any) -> Any:
    """Return a model's output, with a backward pass that runs the hooks of all `parameters`, and adds nothing."""
    return tree_map_only(Tensor, lambda t: _Reach.apply(t, *parameters) if t.requires_grad else t, output)


class _Reach(autograd.Function):
    @staticmethod
    def forward(_context: Any, output: Tensor, *_parameters: Tensor) -> Tensor:
        return output.detach()  # the tensor itself would become a view that cannot be changed in place

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        return gradient, *(None for _ in context.needs_input_grad[1:])
