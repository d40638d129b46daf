"""Notice a script that trains a prepared model without a prepared optimizer, since learners would never exchange it.

The step of a plain optimizer gets only a warning, because it may search for the learning rate, or train a head that
each rank keeps. But until the script has a prepared optimizer, `save_model` refuses the changed weights, and the end of
the job repeats the warning. A search may keep its best weights by accelerate's other saves, so these fail the job only
at its end, if no `prepare` has followed. None of this holds for a script that does not train (`Use`), as in an
adaptation to test data, or for changes by hand, which may be the loading of a checkpoint.
"""

import functools
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils._pytree import tree_leaves

from horovod_dpsgd.algorithms.moving import fingerprint
from horovod_dpsgd.integrations.accelerate.prepared_model import Use
from horovod_dpsgd.integrations.accelerate.shared_models import has_lone_passes
from horovod_dpsgd.job.shutdown import abort
from horovod_dpsgd.pytorch import ddp, never_compiled
from horovod_dpsgd.pytorch.optimizers import parameters_of
from horovod_dpsgd.pytorch.state import is_called_by_dcp
from horovod_dpsgd.pytorch.tensors import is_readable
from horovod_dpsgd.script.observer import StepObserver
from horovod_dpsgd.script.step.participant import Participant, open_in
from horovod_dpsgd.script.warnings import listed, log
from horovod_dpsgd.system import processes
from horovod_dpsgd.system.once import Once

REMEDY = (
    "so nothing averages them. Write `optimizer = accelerator.prepare(optimizer)`, and step the optimizer that it "
    "returns. After free_memory(), prepare the model again too. Keep parameters that each rank should train for itself "
    "out of the prepared models"
)


@dataclass
class _Watched:
    """The arguments of `watch`, and a parameter with a gradient: its name, itself and its fingerprint."""

    use: Use
    is_averaged: bool
    sample: tuple[str, Tensor, int] | None = None

    def averages(self, module: nn.Module) -> bool:
        return self.is_averaged and self.use.is_trained and not has_lone_passes(module)


class _Closing(StepObserver):
    """Once its optimizer is closed, a model's training has ended, so one rank may go on alone."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model

    def finish(self) -> None:
        forget(self._model)


_watched = WeakKeyDictionary[nn.Module, _Watched]()
# The models that each rank trains alone, with the warning and their `_fingerprints` before the first step
_alone = WeakKeyDictionary[nn.Module, tuple[str, list[int]]]()
_to_repeat: set[str] = set()  # the same warnings. The script may have dropped its models when it ends
_saved_alone: set[str] = set()  # those of them whose weights were saved
_warn_once = Once(log.warning)


def watch(module: nn.Module, use: Use, is_averaged: bool = False) -> None:
    """From now on, notice if a plain optimizer updates this module, unless all ranks average its gradients."""
    _hook_all_optimizers()
    _watched[module] = _Watched(use, is_averaged)


def forget(model: nn.Module) -> None:
    """Undo `watch`, also for the parts of the model."""
    for module in model.modules():
        _watched.pop(module, None)


def note_prepared(participant: Participant) -> None:
    """Call it when an optimizer has been prepared."""
    _drop_repetitions()
    participant.observers.append(_Closing(participant.algorithm.model))


def _drop_repetitions() -> None:
    _alone.clear()
    _to_repeat.clear()
    _saved_alone.clear()


@functools.cache
def _hook_all_optimizers() -> None:
    register_optimizer_step_pre_hook(never_compiled(_check_step))


def _participants() -> list[Participant]:
    return [participant for of_job in open_in.values() for participant in of_job]


def _check_step(optimizer: torch.optim.Optimizer, *_arguments: Any) -> None:
    participants = _participants()
    if any(each.is_stepping for each in participants):
        _drop_repetitions()
        return
    if all(watched.use.is_stepped and watched.averages(module) for module, watched in _watched.items()):
        return
    # A script may step the optimizer inside a prepared one, or a second one of the same parameters in an inner loop
    in_use = [each for each in participants if each.usage.steps or each.algorithm.optimizer is not optimizer]
    exchanged = {id(p) for each in in_use for p in each.algorithm.held_parameters()}
    stepped = {id(p) for p in parameters_of(optimizer) if p.requires_grad} - exchanged
    for module, watched in _watched.items():
        shared = stepped - ddp.ignored(module)
        names = [name for name, p in module.named_parameters() if id(p) in shared]
        if not names or is_called_by_dcp():
            continue
        watched.use.is_stepped = True
        if watched.averages(module):
            continue
        message = f"this {type(optimizer).__name__} updates {listed(names)}, but was not prepared, {REMEDY}"
        _warn_once("%s", message, subject=message)
        watched.sample = None  # this change is not by hand
        if watched.use.is_trained and not in_use and module not in _alone:
            _alone[module] = message, _fingerprints(module)
            _to_repeat.add(message)
            processes.at_orderly_exit(_repeat_warnings)


def _tensors_in(thing: object) -> list[Tensor]:
    """Return the ordinary tensors of a model, or of a container of models or tensors."""
    found: list[object] = []
    for leaf in tree_leaves(thing):
        found += leaf.parameters() if isinstance(leaf, nn.Module) else [leaf]
    return [t for t in found if isinstance(t, Tensor) and is_readable(t.data)]


def _fingerprints(module: nn.Module) -> list[int]:
    return [fingerprint(p) for p in _tensors_in(module)]


def _repeat_warnings() -> None:
    while _to_repeat:
        log.warning("each rank has trained a model of its own: %s", _to_repeat.pop())
    if _saved_alone:
        abort(f"the saved weights are one rank's own, and no mean: {min(_saved_alone)}")


def check_save(thing: object, may_be_search: bool = True) -> None:
    """Notice weights that this rank has trained alone, unless a search has restored them.

    Args:
        may_be_search: If False, they raise RuntimeError.
    """
    for module, (message, before) in _alone.items():
        saved = {t.data_ptr() for t in _tensors_in(thing)}
        is_saved = any(p.data_ptr() in saved for p in _tensors_in(module))
        if is_saved and _fingerprints(module) != before:
            if not may_be_search:
                raise RuntimeError(f"the model is not saved, because each rank has trained its own: {message}")
            _saved_alone.add(message)


def check_backward() -> None:
    """After a backward pass of a script without any prepared optimizer: notice updates by hand."""
    for module, watched in _watched.items():
        if _participants() or watched.averages(module):
            watched.sample = None
        elif watched.sample is None:
            ignored = ddp.ignored(module)
            for name, p in module.named_parameters():
                if p.grad is not None and id(p) not in ignored and is_readable(p.data):
                    watched.sample = name, p, fingerprint(p)
                    break
        else:
            name, weights, before = watched.sample
            if fingerprint(weights) != before:
                _warn_once("the script changes weights such as %s without a prepared optimizer, %s", name, REMEDY)
