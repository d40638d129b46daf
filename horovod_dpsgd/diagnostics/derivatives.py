"""Gradients and Hessian-vector products of a scalar at a model's weights, as flat vectors [numel].

They do not disturb training: `p.grad` is not changed, and its hooks are not called.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel

from horovod_dpsgd.parameters import FlatParameters

Product = Callable[[Tensor], Tensor]  # v [numel] -> A v [numel], for a matrix A


def gradient(parameters: FlatParameters, value: Tensor, keep_graph: bool = False) -> Tensor:
    """Return the gradient of a scalar at the model's weights, in their dtype; 0 for weights it does not depend on."""
    gradients = torch.autograd.grad(value, parameters.parameters, retain_graph=keep_graph, materialize_grads=True)
    return parameters.gather(list(gradients))


def hessian_product(parameters: FlatParameters, value: Tensor) -> Product:
    """Return v -> H v, in the weights' dtype, for the Hessian H of a scalar computed inside `twice_differentiable`.

    H v is the gradient of (gradient . v) (Pearlmutter 1994); the Hessian itself is not formed. The first gradient is
    computed here, once. The returned function keeps its graph, and the weights must not change while it is used.
    """
    gradients = torch.autograd.grad(value, parameters.parameters, create_graph=True, materialize_grads=True)

    def product(vector: Tensor) -> Tensor:
        parts = parameters.views(vector.to(parameters.dtype))
        reached = [(g * v).sum() for g, v in zip(gradients, parts, strict=True) if g.requires_grad]
        if not reached:  # linear in the weights
            return torch.zeros_like(vector, dtype=parameters.dtype)
        return gradient(parameters, torch.stack(reached).sum(), keep_graph=True)

    return product


def same_draws(parameters: FlatParameters) -> AbstractContextManager[None]:
    """Restore the random state after the block, so that successive blocks draw the same numbers (dropout masks)."""
    return torch.random.fork_rng(devices=[parameters.device] if parameters.device.type == "cuda" else [])


@contextmanager
def twice_differentiable() -> Iterator[None]:
    """Inside the block the forward pass can be differentiated twice.

    It then uses no fused kernels (attention, recurrent networks) and no compiled network: these have no second
    derivative.
    """
    compiled = "torch._dynamo" in sys.modules
    with (
        torch.compiler.set_stance("force_eager") if compiled else nullcontext(),
        sdpa_kernel(SDPBackend.MATH),
        torch.backends.cudnn.flags(enabled=False),
    ):
        yield
