"""LAMB, layer-wise adaptive moments for large batches (You et al. 2020, https://arxiv.org/abs/1904.00962)."""

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.adam import adam

from horovod_dpsgd.pytorch.dtensor import is_sharded, local, sum_over_shards


class LAMB(torch.optim.Optimizer):
    """Algorithm 2 of the paper, with bias-corrected moments and phi(z) = z. For each parameter x with gradient g:

        m = beta1 m + (1 - beta1) g,  v = beta2 v + (1 - beta2) g^2
        r = m / (1 - beta1^t) / (sqrt(v / (1 - beta2^t)) + eps)
        x = x - lr |x| / |r + weight_decay x| (r + weight_decay x)

    The trust ratio |x| / |r + weight_decay x| is 1 where either norm is 0. `adapt=False` in a parameter group makes it
    1 for the whole group, whose update is then AdamW's; `without_adaptation` makes such groups. Under DPSGD the weights
    x, also in the norms, are the mixed weights w_s,j(t), while g is the gradient at w_j(t).

    Raises ValueError for a number out of range; `step` raises RuntimeError for a sparse gradient.

    The defaults are the paper's for BERT, except lr, which depends on the batch size.

    Args:
        betas: Decay rates of the two moments, each in [0, 1).
    """

    def __init__(
        self,
        params: Iterable[Any],
        lr: float = 1e-3,  # has a default because Horovod constructs its optimizer from the param_groups alone
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-6,
        weight_decay: float = 0.01,
        adapt: bool = True,
    ) -> None:
        for name, value in (("lr", lr), ("eps", eps), ("weight_decay", weight_decay)):
            if not value >= 0:
                raise ValueError(f"{name} is {value}: it must not be negative")
        if not all(0 <= beta < 1 for beta in betas):
            raise ValueError(f"betas are {betas}: each must be in [0, 1)")
        defaults = {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay, "adapt": adapt}
        super().__init__(params, defaults)

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update all parameters that have a gradient; return the result of `closure`, if given."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        for group in self.param_groups:
            weights = [p for p in group["params"] if p.grad is not None]
            if any(p.grad.is_sparse for p in weights):
                raise RuntimeError("LAMB does not take sparse gradients")
            states = [self.state[p] for p in weights]
            for p, state in zip(weights, states, strict=True):
                if not state:
                    state.update(first_moments(p))
            updates = [p * group["weight_decay"] for p in weights]
            beta1, beta2 = group["betas"]
            adam(  # with the rate -1 it adds r to what it is given: the result is r + weight_decay x
                updates,
                [p.grad for p in weights],
                [state["exp_avg"] for state in states],
                [state["exp_avg_sq"] for state in states],
                [],
                [state["step"] for state in states],
                lr=-1.0,
                beta1=beta1,
                beta2=beta2,
                eps=group["eps"],
                weight_decay=0.0,
                amsgrad=False,
                maximize=False,
            )
            ratios = trust_ratios(weights, updates) if group["adapt"] else [1.0] * len(weights)
            for x, update, ratio in zip(weights, updates, ratios, strict=True):
                x.sub_(update, alpha=group["lr"] * ratio)
        return loss


def first_moments(p: Tensor, fused: bool = False) -> dict[str, Tensor]:
    """Return the initial state of Adam, AdamW and LAMB for a parameter.

    Args:
        fused: Whether the state is for PyTorch's fused kernels.
    """
    # The dtype and the device that PyTorch uses. In bfloat16 the step count would stop at 256
    precise = torch.get_default_dtype() == torch.float64 and not fused
    dtype = torch.float64 if precise else torch.float32
    step = torch.zeros((), dtype=dtype, device=p.device if fused else "cpu")
    return {"step": step, "exp_avg": torch.zeros_like(p), "exp_avg_sq": torch.zeros_like(p)}


def trust_ratios(weights: list[Tensor], updates: list[Tensor]) -> list[float]:
    """Return |x| / |update| for each parameter, or 1 if either norm is 0."""
    if not weights:
        return []
    # All norms in one transfer: each one makes the host wait for the GPU
    stacked = torch.stack([torch.linalg.vector_norm(local(t)) for t in (*weights, *updates)])
    if any(map(is_sharded, weights)):
        stacked = sum_over_shards(stacked.square(), [*weights, *weights]).sqrt()
    norms = stacked.tolist()
    pairs = zip(norms[: len(weights)], norms[len(weights) :], strict=True)
    return [x / update if x > 0 and update > 0 else 1.0 for x, update in pairs]


def without_adaptation(model: nn.Module) -> list[dict[str, Any]]:
    """Return parameter groups for LAMB: biases and normalization weights have no weight decay, and trust ratio 1.

    These are the parameters with fewer than two dimensions. The other trainable ones use the optimizer's defaults. A
    group without parameters is left out.
    """
    trainable = [p for p in model.parameters() if p.requires_grad]
    matrices = {"params": [p for p in trainable if p.ndim >= 2]}
    vectors = {"params": [p for p in trainable if p.ndim < 2], "weight_decay": 0.0, "adapt": False}
    return [group for group in (matrices, vectors) if group["params"]]
