"""Wrap the optimizer of an unchanged DistributedDataParallel (DDP) script, which continues calling the plain one.

The wrapper has the topology `matching`. DDP's `join()`, a patched `optimizer.step` and optimizers such as ZeRO are
refused.
"""

import functools
from collections.abc import Iterable
from types import MethodType
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from horovod_dpsgd.headroom.patches import Call
from horovod_dpsgd.headroom.spec import ADD_LINE
from horovod_dpsgd.pytorch import private, scaler
from horovod_dpsgd.pytorch.optimizers import parameters_of
from horovod_dpsgd.script.optimizer import DecentralizedOptimizer

STALL_TIMEOUT = 1800.0  # seconds: gloo's default timeout, which a script may rely on while one rank evaluates


def trained_by(optimizer: Optimizer, models: Iterable[DistributedDataParallel]) -> list[DistributedDataParallel]:
    return [model for model in models if set(parameters_of(optimizer)).intersection(model.parameters())]


class AdoptedOptimizer(DecentralizedOptimizer):
    """Takes a step whenever the script calls `step` of the wrapped optimizer. Raises ValueError if it cannot."""

    def __init__(self, optimizer: Optimizer, models: list[DistributedDataParallel]) -> None:
        if any(private(model, "_join_config", "notice DDP's join()").enable for model in models):
            raise ValueError(f"it uses DDP's join(). {ADD_LINE}. Call optimizer.join() after each epoch instead")
        model = models[0] if len(models) == 1 else nn.ModuleList(models)
        super().__init__(optimizer, model, stall_timeout=STALL_TIMEOUT)
        self.is_in_step = False
        plain = optimizer.step

        @functools.wraps(plain)  # keeps the attribute that LR schedulers set on `step`
        def step(_optimizer: Optimizer, *args: Any, **named: Any) -> Any:
            return (plain if self.is_in_step or self.participant.is_closed else self._step_for_script)(*args, **named)

        vars(optimizer)["step"] = MethodType(step, optimizer)
        scaler.ask_for_every_step(optimizer)

    def _step_for_script(self, closure: Call | None = None) -> Any:
        """GradScaler sets `found_inf` and `grad_scale` on the wrapped optimizer, and later deletes them there."""
        own = vars(self)
        wrapped = vars(self.optimizer)
        findings: dict[str, Any] = {name: wrapped.pop(name) for name in ("found_inf", "grad_scale") if name in wrapped}
        own.update(findings, is_in_step=True)
        try:
            return self.step(closure)
        finally:
            self.is_in_step = False
            wrapped.update({name: own.pop(name) for name in findings})
