"""Read what `torch.amp.GradScaler` tells an optimizer that unscales gradients itself.

With other optimizers it skips `step()` after an overflow. A learner has to average in that step, too.
"""

import functools
import inspect
import logging
import traceback
from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from horovod_dpsgd.pytorch import changed, private
from horovod_dpsgd.pytorch.devices import Readback

log = logging.getLogger(__name__)


def ask_for_every_step(optimizer: Any, wanted: bool = True) -> None:
    """Make GradScaler call the optimizer's `step` even after an overflow. `step` must then call `unscale`."""
    optimizer._step_supports_amp_scaling = wanted and _is_supported()


def is_stepping(optimizer: object) -> bool:
    """In `step`: return whether a GradScaler has called it."""
    return "found_inf" in vars(optimizer)


def check_not_unscaled(optimizer: object, inner: Iterable[object]) -> None:
    """In `step`: raise RuntimeError if the calling GradScaler has unscaled one of the `inner` optimizers as well."""
    if not is_stepping(optimizer):
        return
    states, stepped = _find_caller("notice gradients that are unscaled twice")
    if any(id(each) in states for each in inner if each is not stepped):
        raise RuntimeError(
            "scaler.unscale_() was given a wrapped optimizer, so its gradients would be unscaled twice. Call "
            "`scaler.unscale_(optimizer)` once, with the DecentralizedOptimizer"
        )


def report_overflow() -> None:
    """In `step`: make the calling GradScaler lower its scale, as if it had found an overflow itself."""
    states, stepped = _find_caller("keep the scales of a learner's ranks equal")
    if id(stepped) in states:
        for found_inf in states[id(stepped)]["found_inf_per_device"].values():
            found_inf.fill_(1)


def _find_caller(purpose: str) -> tuple[dict[int, Any], object]:
    """Return the calling GradScaler's states by the ids of their optimizers, and the optimizer that it steps.

    That is an inner one if it forwards its step to the wrapper. Without such a caller there are no states.
    """
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if frame.f_code.co_name != "step":
            continue
        scaler = frame.f_locals.get("self")
        if isinstance(scaler, torch.amp.GradScaler):
            return private(scaler, "_per_optimizer_states", purpose), frame.f_locals.get("optimizer")
    return {}, None


def prefetch(optimizer: object) -> None:
    """Start copying the overflow flag to the host, so that `unscale` need not synchronize the GPU a second time."""
    found_inf = vars(optimizer).get("found_inf")
    if isinstance(found_inf, Tensor):
        vars(optimizer)["found_inf"] = Readback(found_inf)  # GradScaler deletes the attribute after the step


def unscale(optimizer: object, parameters: Iterable[Tensor]) -> bool:
    """In `step`: undo GradScaler's scaling, if there is any. Returns whether the gradients are finite."""
    found_inf = vars(optimizer).get("found_inf", False)
    if found_inf.result() if isinstance(found_inf, Readback) else found_inf:
        return False
    scale = vars(optimizer).get("grad_scale")
    if scale is not None:
        gradients = [p.grad for p in parameters if p.grad is not None]
        for device in {gradient.device for gradient in gradients}:
            torch._foreach_div_([gradient for gradient in gradients if gradient.device == device], scale.to(device))
    return True


@functools.cache
def _is_supported() -> bool:
    """Try GradScaler on a single number: if its names had changed, scaled gradients would be applied silently."""
    if (_probe(8.0), _probe(torch.inf)) == ((True, 2.0), (False, torch.inf)):
        return True
    log.warning(changed("GradScaler.step", "keep learners in step when the gradients of one overflow"))
    return False


def _probe(gradient: float) -> object:
    """Step a fake optimizer whose one gradient is scaled by 4. Return `unscale`'s result, and the gradient after it."""
    weight = torch.zeros(1, dtype=torch.float32, device="cpu")
    weight.grad = grad = torch.full_like(weight, gradient)
    optimizer = SimpleNamespace(param_groups=[{"params": [weight]}], _step_supports_amp_scaling=True)
    optimizer.step = lambda: (unscale(optimizer, [weight]), float(grad))
    scaler: Any = torch.amp.GradScaler("cpu", init_scale=4.0)
    scaler.scale(weight)
    return scaler.step(optimizer)
