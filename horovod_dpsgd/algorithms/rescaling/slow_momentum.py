"""Spread most of each update over many steps, so that learners drift apart less (`slow_momentum`).

A learner applies the noise of its own batch long before gossip has spread it. So it applies only 1/G of Adam's
rescaled update u at once, and the rest through a slow average, in which much of the noise cancels:

    v <- v + ((1 - 1/G) u - v) / (32 G)        G = sqrt(n)
    w <- w - lr (u / G + v)

A steady update keeps its length, and weight decay is left as it is. This is quasi-hyperbolic momentum (Ma and Yarats
2019, arXiv 1810.06801) on top of Adam's. u is computed from Adam's moments and never from the weights. So no jump of
the weights can enter v, whether it comes from a load, a mask, a join or an average. Adam's momentum changes
slowly, so it is enough to compute u in every fourth step.

A weight whose `grad` is `None`, or whose learning rate is zero, neither moves nor builds up momentum. A learner that
joins over a slow link starts with v = 0.
"""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from horovod_dpsgd.algorithms.rescaling.groups import Group
from horovod_dpsgd.errors import ModelError
from horovod_dpsgd.gossip.buckets import grouped
from horovod_dpsgd.parameters import copy_by_dtype, scratch_elements
from horovod_dpsgd.pytorch.combined import members_of
from horovod_dpsgd.pytorch.devices import Readback
from horovod_dpsgd.pytorch.dtensor import local
from horovod_dpsgd.pytorch.optimizers import class_of_step, parameters_of

STATE_KEY = "slow_momentum"
HORIZON = 32  # v averages over G times this many steps
START_STEP = 100  # v stays 0 until then: the first updates all point one way, and would be continued for too long
MAX_GAIN = 8  # so that v never lags by more than 256 steps
MAX_BETA_1 = 0.96  # if Adam's own momentum lasts longer than HORIZON, the two together oscillate
INTERVAL = 4  # u is computed once in this many updates
MIN_BETA_1 = 0.85  # with a smaller beta_1, u is computed in every update
CPU_PIECE = 2**17  # elements, which a CPU keeps in its cache


class _Updated(NamedTuple):
    """A parameter that Adam has just updated, its position and state in the optimizer, and its rescaling."""

    parameter: Tensor
    position: int
    state: dict[str, Any]
    factor: float


class SlowMomentum:
    """Adds v to the steps of an optimizer whose learning rate the caller divides by `gain`.

    v is kept in the optimizer's state, so it is saved, sharded, handed over and reset with Adam's moments.

    Attributes:
        updates: The number of each parameter's updates since START_STEP, by its position in the optimizer.

    Raises:
        ModelError: If it does not support the optimizer.
    """

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer
        self.updates: dict[int, int] = {}
        self._last_steps: dict[Tensor, tuple[Readback, int]] = {}  # by Adam's count: a copy, and its index there
        for member in members_of(optimizer):
            if class_of_step(member) not in (torch.optim.Adam, torch.optim.AdamW):
                raise ModelError(f"slow_momentum needs torch.optim.Adam or AdamW, not {type(member).__name__}")
        self.check_groups()

    def check_groups(self) -> None:
        """Raise ModelError for a parameter group that it does not support."""
        for group in self._optimizer.param_groups:
            beta_1 = float(group["betas"][0])
            if beta_1 > MAX_BETA_1:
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
        """Update v, and apply it to the weights. Call it after the optimizer's step.

        Args:
            job_step: The job's step.
            gain: G.
            factors: The rescaling of each parameter, in the order of the groups.
        """
        if job_step < START_STEP:
            return
        states = self._optimizer.state
        remaining = enumerate(factors)
        trained = (p for p in parameters_of(self._optimizer) if p.requires_grad)
        # A little less than the exchange's, since the allocator rounds up each of a bucket's tensors
        gpu_scratch = scratch_elements(sum(local(p).nbytes for p in trained), torch.float32) * 7 // 8
        for group in self._optimizer.param_groups:
            updated = [
                _Updated(p, position, states[p], factor)
                for p, (position, factor) in zip(group["params"], remaining, strict=False)
                if p.requires_grad and p.grad is not None and states.get(p)
            ]
            # While weights stand still, all their updates point one way. v would sum them, and overshoot later
            if updated and (_is_on_gpu(group["lr"]) or group["lr"] != 0):
                self._step_group(group, updated, gain, gpu_scratch)

    def _step_group(self, group: Group, updated: list[_Updated], gain: float, gpu_scratch: int) -> None:
        beta_1 = group["betas"][0]
        lr = group["lr"]
        interval = INTERVAL if isinstance(beta_1, float) and beta_1 >= MIN_BETA_1 else 1
        for each in updated:
            self.updates[each.position] = self.updates.get(each.position, 0) + 1
        due = [each for each in updated if self.updates[each.position] % interval == 0]
        if due:
            steps = [self._count_steps(each.state["step"]) for each in due]
            _follow_updates(due, steps, group, 1 - 1 / gain, interval / (HORIZON * gain), gpu_scratch)
        due_next = [each for each in updated if (self.updates[each.position] + 1) % interval == 0]
        self._read_ahead([each.state["step"] for each in due_next])
        pairs = [(each.parameter, _velocity(each.parameter, each.state)) for each in updated]
        for _, weights, velocities in _buckets(pairs, gpu_scratch):
            if isinstance(lr, Tensor):  # passing it as `alpha` would synchronize with the GPU
                torch._foreach_sub_(weights, torch._foreach_mul(_widened(velocities, weights), lr.squeeze()))
            else:
                torch._foreach_sub_(weights, _widened(velocities, weights), alpha=lr)

    def _read_ahead(self, counts: list[Tensor]) -> None:
        """Start copying the step counts that a fused optimizer keeps on the GPU, one update early to save a wait."""
        for device in {count.device for count in counts if _is_on_gpu(count)}:
            there = [count for count in counts if count.device == device]
            copy = Readback(torch.stack([local(count) for count in there]))
            self._last_steps |= {count: (copy, index) for index, count in enumerate(there)}

    def _count_steps(self, count: Tensor) -> float:
        if count not in self._last_steps:
            return float(local(count))
        copy, index = self._last_steps.pop(count)
        return float(copy.result()[index]) + 1


def _follow_updates(
    due: list[_Updated], steps: list[float], group: Group, share: float, rate: float, gpu_scratch: int
) -> None:
    """Move each v towards the last rescaled update.

    Args:
        due: The parameters whose v to move.
        steps: Adam's step count for each of them.
        group: Their parameter group.
        share: The share of the update that goes through v.
        rate: The fraction of the way that v moves.
        gpu_scratch: The most elements of temporary tensors on a GPU.
    """
    beta_1, beta_2 = map(float, group["betas"])
    roots = [(1 - beta_2**step) ** 0.5 for step in steps]
    scales = [rate * share * each.factor * roots[i] / (1 - beta_1 ** steps[i]) for i, each in enumerate(due)]
    second_moment = "max_exp_avg_sq" if group["amsgrad"] else "exp_avg_sq"
    rows = [(_velocity(each.parameter, each.state), each.state["exp_avg"], each.state[second_moment]) for each in due]
    for indices, velocities, exp_avgs, exp_avg_sqs in _buckets(rows, gpu_scratch // 2):  # two temporaries at a time
        denominators = torch._foreach_sqrt(exp_avg_sqs)
        torch._foreach_add_(denominators, [group["eps"] * roots[i] for i in indices])
        updates = torch._foreach_div(exp_avgs, denominators)
        del denominators
        torch._foreach_mul_(updates, [scales[i] for i in indices])
        if _is_on_gpu(group["lr"]):  # the host does not know whether it is 0
            torch._foreach_mul_(updates, group["lr"].squeeze().sign())
        torch._foreach_add_(updates, _widened(velocities, updates), alpha=1 - rate)
        torch._foreach_copy_(velocities, updates)
        del updates


def _is_on_gpu(value: float | Tensor) -> bool:
    return isinstance(value, Tensor) and not value.is_cpu


def _velocity(p: Tensor, state: dict[str, Any]) -> Tensor:
    """Return v. It is in units of the learning rate, so float16 has enough range, and more digits than bfloat16."""
    if STATE_KEY not in state or state[STATE_KEY].shape != p.shape:
        state[STATE_KEY] = torch.zeros_like(p, dtype=torch.float16)
    state[STATE_KEY] = state[STATE_KEY].half()  # PyTorch's `load_state_dict` casts it to the parameter's dtype
    return state[STATE_KEY]


def _widened(velocities: list[Tensor], like: Sequence[Tensor]) -> list[Tensor]:
    """Return copies in the dtype of `like`. Other foreach operations launch a kernel per tensor if dtypes differ."""
    copies = [torch.empty_like(t) for t in like]
    copy_by_dtype(copies, velocities)
    return copies


def _buckets(rows: Sequence[tuple[Tensor, ...]], gpu_limit: int) -> Iterator[list[list[Any]]]:
    """Cut rows of equally shaped tensors into buckets of their local shards, so that temporary results stay small.

    A bucket has a list with the row of each of its pieces, and then a list of pieces for each column.
    """
    limit = CPU_PIECE if rows[0][0].is_cpu else gpu_limit
    pieces: list[tuple[Any, ...]] = []
    for index, row in enumerate(rows):
        count = local(row[0]).numel() // limit + 1
        chunks = (local(t).chunk(count) if count > 1 else [local(t)] for t in row)
        pieces += [(index, *piece) for piece in zip(*chunks, strict=True)]
    for bucket in grouped(pieces, [piece[1].numel() for piece in pieces], limit):
        yield [list(column) for column in zip(*bucket, strict=True)]
