"""Find the parameters that each rank trains by itself, such as the embeddings of its own users.

Horovod averages only the gradients of its optimizer, and DDP only those of its module. So a script for either may rely
on other trainable parameters being left alone. Such a parameter is *unclaimed* until a wrapped optimizer holds it.
It is *rank-local* unless it is a moving average, which differs between ranks only because DPSGD's weights do.

An unclaimed parameter is broadcast like any other, as a backbone below a trained head must be. It is *kept* from
broadcasts if a plain optimizer holds it, or if its shape differs between ranks. An optimizer that the script creates
after the first broadcast comes too late. Undoing that broadcast could undo one of the script's, which leaves no trace.
"""

import gc
from collections.abc import Iterable
from dataclasses import dataclass
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor, nn

from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import checksum
from horovod_dpsgd.pytorch import ddp, hooks
from horovod_dpsgd.pytorch.optimizers import parameters_of
from horovod_dpsgd.pytorch.tensors import is_wrapper
from horovod_dpsgd.system.instances import instances_of


@dataclass
class _Unclaimed:
    parameter: Tensor
    has_had_gradient: bool = False
    is_kept: bool = False
    stays_kept: bool = False  # ranks have trained it, so it does not matter whether their optimizers still exist
    was_overwritten: bool = False  # on some rank, by the constructor's broadcast
    broadcast_checksum: int | None = None  # of the value that this broadcast gave it, until training begins

    def __post_init__(self) -> None:
        self.follow(self.parameter)

    def follow(self, parameter: Tensor) -> None:
        self.parameter = parameter
        self.hook = hooks.after_gradient(parameter, self._note_gradient)

    def _note_gradient(self, _gradient: Tensor) -> None:
        self.has_had_gradient = True


_optimizers = WeakSet[torch.optim.Optimizer]()
_of_model = WeakKeyDictionary[nn.Module, dict[str, _Unclaimed]]()  # by name, on which ranks can agree


def register(optimizer: torch.optim.Optimizer, model: nn.Module, left_alone: Iterable[Tensor], ranks: Learners) -> None:
    """Note a wrapped optimizer, before its weights are broadcast. Collective.

    Args:
        left_alone: The parameters of its model that the script averages only through an optimizer.
    """
    _optimizers.add(optimizer)
    if model not in _of_model:
        # Ranks may free an earlier optimizer at different times
        claimed = set().union(*ranks.gather(_names(model, _held_by_wrapped_optimizers())))
        names = _names(model, {id(p) for p in left_alone if p.requires_grad}) - claimed
        _of_model[model] = {name: _Unclaimed(p) for name, p in model.named_parameters() if name in names}
    for each in _of_model:
        _unclaimed(each)  # now, for the same reason

    _find_kept(model, ranks)
    _note_broadcast(model, ranks)


def begin_training(model: nn.Module, ranks: Learners) -> list[str]:
    """Look for plain optimizers again. Return the names of their parameters that have been overwritten. Collective."""
    if model not in _of_model:
        return []
    _find_kept(model, ranks)
    found = _unclaimed(model)
    late = [name for name, each in found.items() if each.is_kept and each.broadcast_checksum is not None]
    overwritten = [name for name in late if found[name].was_overwritten]
    changed = {name for name in late if checksum([found[name].parameter]) != found[name].broadcast_checksum}
    changed_by_others = set().union(*ranks.gather(changed)[1:])
    for name, each in found.items():
        each.stays_kept = each.is_kept
        if name in late and name not in changed_by_others:  # a checkpoint that rank 0 has loaded is meant for all
            each.is_kept = False
        each.was_overwritten = False
        each.broadcast_checksum = None
    return overwritten


def unclaimed(model: nn.Module) -> set[int]:
    """Return the ids of the unclaimed parameters. Their gradients are never averaged."""
    return {id(each.parameter) for each in _unclaimed(model).values()}


def kept(model: nn.Module) -> set[int]:
    """Return the ids of the unclaimed parameters that are not broadcast."""
    return {id(each.parameter) for each in _unclaimed(model).values() if each.is_kept}


def with_gradients(model: nn.Module) -> set[int]:
    """Return the ids of the unclaimed parameters that have had a gradient on this rank."""
    return {id(each.parameter) for each in _unclaimed(model).values() if each.has_had_gradient}


def find(model: nn.Module, ranks: Learners, has_trained: bool) -> set[int]:
    """Return the ids of the rank-local parameters. Collective.

    A moving average gets no gradients. Before training shows that, it is recognized by being near another parameter.
    """
    ids = unclaimed(model)
    if not ids:
        return set()
    named = {name: p for name, p in model.named_parameters() if id(p) in ids}
    local = with_gradients(model)
    if not has_trained:
        others = [p for p in model.parameters() if id(p) not in ids]
        local |= {id(p) for p in named.values() if not any(_is_near(p, other) for other in others)}
    names = set().union(*ranks.gather({name for name, p in named.items() if id(p) in local}))
    return {id(p) for name, p in named.items() if name in names}


def _unclaimed(model: nn.Module) -> dict[str, _Unclaimed]:
    found = _of_model.get(model)
    if not found:
        return {}
    for name, p in model.named_parameters():
        is_replaced = name in found and p is not found[name].parameter  # as by load_state_dict(assign=True)
        if is_replaced and p.requires_grad:
            found[name].hook.remove()
            found[name].follow(p)
    wrapped = _held_by_wrapped_optimizers()
    for name in [name for name, each in found.items() if id(each.parameter) in wrapped]:
        found.pop(name).hook.remove()
    return found


def _find_kept(model: nn.Module, ranks: Learners) -> None:
    """Agree on which unclaimed parameters are kept. Collective."""
    found = _unclaimed(model)
    ids = unclaimed(model)
    own = ddp.ignored(model)
    if ids and ids & _trained_by_local_optimizers():
        gc.collect()  # which is slow, but the script may have dropped these optimizers
        own = own | _trained_by_local_optimizers()
    shared = {(name, each.parameter.shape) for name, each in found.items() if id(each.parameter) not in own}
    common = set.intersection(*ranks.gather(shared))
    for name, each in found.items():
        each.is_kept = each.stays_kept or (name, each.parameter.shape) not in common


def _note_broadcast(model: nn.Module, ranks: Learners) -> None:
    """Note what the constructor's broadcast is about to do to the unclaimed parameters. Collective."""
    found = _unclaimed(model)
    names = [name for name, each in found.items() if not (each.is_kept or is_wrapper(each.parameter))]
    checksums = ranks.gather({name: checksum([found[name].parameter]) for name in names})
    for name in names:
        found[name].was_overwritten |= len({of_rank[name] for of_rank in checksums}) > 1
        found[name].broadcast_checksum = checksums[0][name]


def _names(model: nn.Module, ids: set[int]) -> set[str]:
    return {name for name, p in model.named_parameters() if id(p) in ids}


def _held_by_wrapped_optimizers() -> set[int]:
    return {id(p) for optimizer in _optimizers for p in parameters_of(optimizer)}


def _trained_by_local_optimizers() -> set[int]:
    """Return the ids of the trainable parameters that each rank updates with a plain optimizer.

    An optimizer that shares parameters with a wrapped one does not count: it is for another stage of the training.
    """
    wrapped = _held_by_wrapped_optimizers()
    ids: set[int] = set()
    for each in instances_of(torch.optim.Optimizer):  # nothing leads from a parameter to its optimizer
        held = [p for group in vars(each).get("param_groups", ()) for p in group["params"]]
        if wrapped.isdisjoint(map(id, held)):
            ids |= {id(p) for p in held if p.requires_grad}
    return ids


@torch.no_grad()
def _is_near(p: Tensor, other: Tensor) -> bool:
    if p.shape != other.shape or is_wrapper(p) or is_wrapper(other):
        return False
    return bool(p.dist(other.to(p)) <= other.to(p).norm())
