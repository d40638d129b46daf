"""Give a new learner what accelerate's `load_state` would give a resumed process."""

from typing import Any

from torch import nn

from horovod_dpsgd.pytorch.tensors import is_wrapper
from horovod_dpsgd.script.optimizer import DecentralizedOptimizer
from horovod_dpsgd.script.warnings import log


def register_checkpointed(accelerator: Any, optimizer: DecentralizedOptimizer, with_models: bool) -> None:
    """Register the objects of `register_for_checkpointing`, and the prepared models that the optimizer does not train.

    Call it as late as possible. A script's own loop counts the epochs that are empty for a new learner, and would add
    them to a counter that it had already received from the job.
    """
    trained = [optimizer.optimizer, *accelerator._optimizers, *optimizer.participant.usage.outermost.modules()]
    known = set(map(id, [*trained, *accelerator._schedulers, *optimizer._run.registered]))
    models = filter(_can_change, accelerator._models) if with_models else ()
    things = {id(thing): thing for thing in (*models, *accelerator._custom_objects) if id(thing) not in known}
    for thing in things.values():
        optimizer._run.register_optional(thing)  # accelerate pickles it, so any state is valid
    if accelerator._load_model_state_pre_hook and not accelerator._custom_objects:
        log.warning("a new learner will not receive what only a hook loads: pass that to register_for_checkpointing()")


def _can_change(model: nn.Module) -> bool:
    """Return False for a quantized or offloaded model, which may not even load its own state dict."""
    return all(p.is_floating_point() and not (p.is_meta or is_wrapper(p)) for p in model.parameters())
