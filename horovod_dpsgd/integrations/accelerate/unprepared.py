"""Notice a script that trains a prepared model without a prepared optimizer, since learners would never exchange it.

It is refused if the script uses no prepared optimizer at all. Beside one, a plain optimizer gets only a warning,
because it may train a head that each rank keeps. So does one that comes before a prepared one, as in a search for the
learning rate, and one in a script that does not train (`Use`), as in an adaptation to test data. So does a change by
hand, which may be the loading of a checkpoint.
"""

import functools
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

from horovod_dpsgd.algorithms.moving import fingerprint
from horovod_dpsgd.integrations.accelerate.look_ahead import will_prepare_optimizer
from horovod_dpsgd.integrations.accelerate.prepared_model import Use
from horovod_dpsgd.pytorch import ddp, never_compiled
from horovod_dpsgd.pytorch.optimizers import parameters_of
from horovod_dpsgd.pytorch.state import is_called_by_dcp
from horovod_dpsgd.script.state.frozen_weights import is_plain
from horovod_dpsgd.script.step.participant import Participant, open_in
from horovod_dpsgd.script.warnings import listed, log
from horovod_dpsgd.system.once import Once

REMEDY = (
    "so nothing averages them. Write `optimizer = accelerator.prepare(optimizer)`, and step the optimizer that it "
    "returns. After free_memory(), prepare the model again too. Keep parameters that each rank should train for itself "
    "out of the prepared models"
)


class _Sharing(NamedTuple):
    """The arguments of `watch`."""

    use: Use
    is_averaged: bool


class _Watched:
    """The prepared models of an accelerator."""

    def __init__(self) -> None:
        self.modules = WeakKeyDictionary[nn.Module, _Sharing]()
        self.sample: tuple[str, Tensor, int] | None = None  # a parameter with a gradient, and its fingerprint

    def unaveraged(self) -> dict[nn.Module, Use]:
        return {module: use for module, (use, averages) in self.modules.items() if not (averages and use.is_trained)}


_watched = WeakKeyDictionary[Any, _Watched]()
_warn_once = Once(log.warning)


def watch(accelerator: Any, module: nn.Module, use: Use, is_averaged: bool = False) -> None:
    """From now on, notice if a plain optimizer updates this module.

    Args:
        is_averaged: Whether all ranks average its gradients once `use` says that it is trained.
    """
    _hook_all_optimizers()
    watched = _watched.setdefault(accelerator, _Watched())
    watched.modules[module] = _Sharing(use, is_averaged)
    watched.sample = None


def forget(*modules: nn.Module) -> None:
    """Undo `watch`."""
    for watched in _watched.values():
        for module in modules:
            watched.modules.pop(module, None)
        watched.sample = None


@functools.cache
def _hook_all_optimizers() -> None:
    register_optimizer_step_pre_hook(never_compiled(_check_step))


def _participants() -> list[Participant]:
    return [participant for of_job in open_in.values() for participant in of_job]


def _check_step(optimizer: torch.optim.Optimizer, *_arguments: Any) -> None:
    participants = _participants()
    modules = {module: use for each in _watched.values() for module, use in each.unaveraged().items()}
    if not modules or any(each.is_stepping for each in participants):
        return
    # A script may step the optimizer inside a prepared one, or a second one of the same parameters in an inner loop
    in_use = [each for each in participants if each.usage.steps or each.algorithm.optimizer is not optimizer]
    exchanged = {id(p) for each in in_use for p in each.algorithm.held_parameters()}
    stepped = {id(p) for p in parameters_of(optimizer) if p.requires_grad} - exchanged
    names = []
    is_trained = False
    for module, use in modules.items():
        shared = stepped - ddp.ignored(module)
        of_module = [name for name, p in module.named_parameters() if id(p) in shared]
        names += of_module
        is_trained |= bool(of_module) and use.is_trained
    if not names or is_called_by_dcp():
        return
    message = f"this {type(optimizer).__name__} updates {listed(names)}, but was not prepared, {REMEDY}"
    if is_trained and not (in_use or will_prepare_optimizer()):
        raise RuntimeError(message)
    _warn_once("%s", message, subject=message)


def check_backward(accelerator: Any) -> None:
    """After a backward pass of a script without any prepared optimizer: notice updates by hand."""
    watched = _watched.get(accelerator)
    if watched is None:
        return
    if _participants():
        watched.sample = None
    elif watched.sample is None:
        for module in watched.unaveraged():
            ignored = ddp.ignored(module)
            for name, p in module.named_parameters():
                if p.grad is not None and id(p) not in ignored and is_plain(p):
                    watched.sample = name, p, fingerprint(p)
                    return
    else:
        name, weights, before = watched.sample
        if fingerprint(weights) != before:
            _warn_once("the script changes weights such as %s without a prepared optimizer, %s", name, REMEDY)
