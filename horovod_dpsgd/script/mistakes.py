"""Detect common mistakes that would silently spoil a training run: refuse them, or warn in one line."""

from __future__ import annotations

import logging
from collections.abc import Iterable

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd.algorithms.masters import is_narrow
from horovod_dpsgd.parameters import checksum

log = logging.getLogger(__name__)

# Classes of modules. FSDPModule: what `fully_shard` makes of a module
# PyTorch's own DistributedDataParallel is taken (`ddp.py`); NVIDIA's Apex has another of the same name
AVERAGE_GRADIENTS = {"DistributedDataParallel", "FullyShardedDataParallel", "FSDPModule", "DeepSpeedEngine"}
LASTING = 3  # steps for which learning rates must differ: schedulers of several learners may be a step apart


def check_no_gradient_averaging(model: nn.Module, optimizer: torch.optim.Optimizer, is_sharded: bool = False) -> None:
    """Raise ValueError for a model or optimizer that averages gradients: training would be SSGD.

    is_sharded: whether the model may be one of `fully_shard`, whose gradients are averaged inside a replica.
    """
    others = (module for module in model.modules() if not isinstance(module, DistributedDataParallel))
    names = {base.__name__ for module in others for base in type(module).__mro__} & AVERAGE_GRADIENTS
    if "FSDPModule" in names and not is_sharded:
        raise ValueError(
            "the model is sharded by fully_shard: give DecentralizedOptimizer the mesh over its replicas, as "
            'mesh=mesh["replicate"] (docs/sharded.md)'
        )
    names.discard("FSDPModule")
    if hasattr(optimizer, "skip_synchronize"):
        names.add("Horovod's DistributedOptimizer")
    if names:
        raise ValueError(
            f"{names.pop()} averages the gradients of all learners, which is SSGD: remove it, and give "
            "DecentralizedOptimizer the plain model and optimizer"
        )


def warn_about_unaveraged(model: nn.Module, exchanged: Iterable[Tensor]) -> None:
    """Warn in one line about parameters that have gradients, but that no optimizer exchanges."""
    held = {id(p): p for p in exchanged}
    ids = {id(p) for p in model.parameters()}
    copied = {p.shape for p in held.values() if id(p) not in ids}  # by an optimizer that holds only copies (Apex's O2)
    names = [
        name
        for name, p in model.named_parameters()
        if p.grad is not None and id(p) not in held and not (is_narrow(p) and p.shape in copied)
    ]
    if names:
        more = f" and {len(names) - 3} more" if len(names) > 3 else ""
        log.warning(
            "no DecentralizedOptimizer holds %s%s: these parameters are not averaged, and differ between learners",
            ", ".join(names[:3]), more,
        )  # fmt: skip


class Comparison:
    """Compares learner 0 with its partners; warns if weights are equal after an update, or learning rates differ."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer
        self._initial: int | None = None  # the checksum of the first weights, which are equal on all learners
        self._weights_checked = self._rates_checked = False
        self._last_rates: tuple[float, float, int] | None = None  # learner 0's, a partner's, and the partner's rank
        self._steps_apart = 0

    @property
    def rate(self) -> float:
        return float(self._optimizer.param_groups[0].get("lr") or 0.0)  # None if the optimizer chooses it itself

    def weights(self, weights: Tensor, partner: int, partner_weights: Tensor) -> None:
        """Warn if weights are still equal after an update: then the learners train on the same batches."""
        if self._weights_checked or self._optimizer.param_groups[0].get("lr") == 0:  # a warm-up may begin with 0
            return
        if not torch.equal(weights, partner_weights):
            self._weights_checked = True
            return
        current = checksum([weights])
        if self._initial is None:
            self._initial = current
        elif current != self._initial:
            self._weights_checked = True
            log.warning(
                "learners 0 and %d have equal weights after an update: they train on the same batches. Give each its "
                "own (DistributedSampler with rank=horovod_dpsgd.rank(), or another seed)",
                partner,
            )

    def rates(self, partner: int, partner_rate: float) -> None:
        """Warn if the learning rates of learner 0 and its partners keep differing.

        A partner may have the rate of the next step already. So the rates of a step are compared one step later, when
        learner 0's next rate is known too.
        """
        last_rates, self._last_rates = self._last_rates, (self.rate, partner_rate, partner)
        if last_rates is None:
            return
        rate, partner_rate, partner = last_rates
        self._steps_apart = self._steps_apart + 1 if partner_rate not in (rate, self.rate) else 0
        if self._steps_apart == LASTING and not self._rates_checked:
            self._rates_checked = True
            log.warning(
                "the learning rate is %g on learner 0 and %g on learner %d: give schedulers that follow the loss its "
                "mean over learners (horovod_dpsgd.init().mean_of(loss))",
                rate, partner_rate, partner,
            )  # fmt: skip
