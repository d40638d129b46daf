"""`slow_momentum`: spread most of each update over many steps, so that learners drift apart less.

A learner applies the noise of its own batch long before gossip has spread it. So it applies only 1/G of Adam's
rescaled update u at once, and the rest through a slow average, in which much of the noise cancels:

    v <- v + ((1 - 1/G) u - v) / (32 G)        G = sqrt(n)
    w <- w - lr (u / G + v)

A steady update keeps its length, and weight decay is left as it is. This is quasi-hyperbolic momentum (Ma and Yarats
2019, arXiv 1810.06801) on top of Adam's. u is computed from Adam's moments and never from the weights. So no jump of
the weights can enter v, whether it comes from a load, a mask, a join or an average. Adam's momentum changes
slowly, so it is enough to compute u in every fourth step.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from horovod_dpsgd.algorithms.rescaling.groups import Group
from horovod_dpsgd.errors import ModelError
from horovod_dpsgd.pytorch.combined import members_of
from horovod_dpsgd.pytorch.dtensor import local
from horovod_dpsgd.pytorch.optimizers import class_of_step

STATE_KEY = "slow_momentum"
HORIZON = 32  # v averages over G times this many steps
START_STEP = 100  # v stays 0 until then: the first updates all point one way, and would be continued for too long
MAX_GAIN = 8  # so that v never lags by more than 256 steps
MAX_BETA_1 = 0.96  # if Adam's own momentum lasts longer than HORIZON, the two together oscillate
INTERVAL, MIN_BETA_1 = 4, 0.85  # u is computed once in this many updates, or in each if beta_1 is smaller
CPU_PIECE, GPU_PIECE = 2**17, 2**22  # elements: a CPU keeps them in its cache, and a GPU needs few kernel launches


class SlowMomentum:
    """Adds v to the steps of an optimizer whose learning rate the caller divides by `gain`.

    v is kept in the optimizer's state, so it is saved, sharded, handed over and reset with Adam's moments.
    Raises ModelError for an optimizer that it does not support.

    updates: the number of each parameter's updates since START_STEP, by its position in the optimizer.
    """

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer
        self.updates: dict[int, int] = {}
        for member in members_of(optimizer):
            if class_of_step(member) not in (torch.optim.Adam, torch.optim.AdamW):
                raise ModelError(f"slow_momentum needs torch.optim.Adam or AdamW, not {type(member).__name__}")
        for group in optimizer.param_groups:
            if (beta_1 := float(group["betas"][0])) > MAX_BETA_1:
                raise ModelError(f"slow_momentum is unstable with a beta_1 above {MAX_BETA_1}, such as {beta_1:g}")
            for p in group["params"]:
                # In 16 bits, the shorter steps would be lost to rounding
                if p.requires_grad and p.dtype not in (torch.float32, torch.float64):
                    raise ModelError(f"slow_momentum needs float32 weights, not {p.dtype}. It works with autocast")

    @staticmethod
    def gain(learners: float) -> float:
        """Return G."""
        return float(min(MAX_GAIN, max(1, learners) ** 0.5))

    @torch.no_grad()
    def step(self, job_step: int, gain: float, factors: Sequence[float]) -> None:
        """Call it after the optimizer's step. factors: the rescaling of each parameter, in the order of the groups."""
        if job_step < START_STEP:
            return
        held = ((p, group) for group in self._optimizer.param_groups for p in group["params"])
        states = self._optimizer.state
        for i, ((p, group), factor) in enumerate(zip(held, factors, strict=False)):
            if not (p.requires_grad and p.grad is not None and (state := states.get(p))):
                continue
            self.updates[i] = self.updates.get(i, 0) + 1
            velocity, beta_1, lr = _velocity(p, state), group["betas"][0], group["lr"]
            interval = INTERVAL if isinstance(beta_1, float) and beta_1 >= MIN_BETA_1 else 1
            if self.updates[i] % interval == 0:
                _follow_update(velocity, state, group, (1 - 1 / gain) * factor, rate=interval / (HORIZON * gain))
            for weights, v in _pieces(p, velocity):
                if isinstance(lr, Tensor):  # passing it as `alpha` would synchronize with the GPU
                    weights.sub_(v.to(weights.dtype).mul_(lr.squeeze()))
                else:
                    weights.sub_(v, alpha=lr)


def _follow_update(velocity: Tensor, state: dict[str, Any], group: Group, factor: float, rate: float) -> None:
    """Move v by the fraction `rate` towards `factor` times Adam's last update."""
    # These stay tensors, because a fused optimizer counts its steps on the GPU
    first_bias, second_bias = (1 - beta ** local(state["step"]) for beta in group["betas"])
    root = second_bias.sqrt()
    scale, eps = rate * factor * root / first_bias, group["eps"] * root
    second_moment = state["max_exp_avg_sq" if group["amsgrad"] else "exp_avg_sq"]
    for v, exp_avg, exp_avg_sq in _pieces(velocity, state["exp_avg"], second_moment):
        denominator = exp_avg_sq.sqrt().add_(eps)
        v.copy_(torch.div(exp_avg, denominator, out=denominator).mul_(scale).add_(v, alpha=1 - rate))


def _velocity(p: Tensor, state: dict[str, Any]) -> Tensor:
    """Return v. It is in units of the learning rate, so float16 has enough range, and more digits than bfloat16."""
    if STATE_KEY not in state or state[STATE_KEY].shape != p.shape:
        state[STATE_KEY] = torch.zeros_like(p, dtype=torch.float16)
    state[STATE_KEY] = state[STATE_KEY].half()  # PyTorch's `load_state_dict` casts it to the parameter's dtype
    return state[STATE_KEY]


def _pieces(*tensors: Tensor) -> Iterator[tuple[Tensor, ...]]:
    """Split the local shards of equally shaped tensors into matching chunks, so that temporary results stay small."""
    parts = [local(t) for t in tensors]
    count = parts[0].numel() // (CPU_PIECE if parts[0].is_cpu else GPU_PIECE) + 1
    return zip(*(part.chunk(count) if count > 1 else [part] for part in parts), strict=True)
