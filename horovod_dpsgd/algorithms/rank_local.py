"""Find the parameters that each rank trains by itself, such as the embeddings of its own users.

Horovod averages only the gradients of its optimizer, and DDP only those of its module. So a script for either may rely
on other trainable parameters being left alone. Such a parameter is *unclaimed* until a wrapped optimizer holds it.
It is *rank-local* unless it is a moving average, which differs between ranks only because DPSGD's weights do.
"""

import gc
from collections.abc import Iterable
from dataclasses import dataclass
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor, nn

from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.pytorch import ddp, hooks
from horovod_dpsgd.pytorch.optimizers import parameters_of
from horovod_dpsgd.pytorch.tensors import is_wrapper


@dataclass
class _Unclaimed:
    parameter: Tensor
    has_had_gradient: bool = False

    def __post_init__(self) -> None:
        self.hook = hooks.after_gradient(self.parameter, self._note_gradient)

    def _note_gradient(self, _gradient: Tensor) -> None:
        self.has_had_gradient = True


_optimizers = WeakSet[torch.optim.Optimizer]()
_of_model = WeakKeyDictionary[nn.Module, dict[int, _Unclaimed]]()


def register(optimizer: torch.optim.Optimizer, model: nn.Module, left_alone: Iterable[Tensor]) -> None:
    """Note a wrapped optimizer, and the parameters of its model that the script averages only through an optimizer."""
    _optimizers.add(optimizer)
    if model not in _of_model:
        _of_model[model] = {id(p): _Unclaimed(p) for p in left_alone if p.requires_grad}
    for each in _of_model:
        unclaimed(each)  # now, since ranks may free an optimizer at different times


def unclaimed(model: nn.Module) -> set[int]:
    """Return the ids of the unclaimed parameters. Their gradients are never averaged."""
    found = _of_model.get(model, {})
    if found:
        for key in found.keys() & _held_by_wrapped_optimizers():
            found.pop(key).hook.remove()
    return set(found)


def with_gradients(model: nn.Module) -> set[int]:
    """Return the ids of the unclaimed parameters that have had a gradient on this rank."""
    return {key for key in unclaimed(model) if _of_model[model][key].has_had_gradient}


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


def untrained(model: nn.Module, ranks: Learners) -> dict[str, Tensor]:
    """Return the unclaimed parameters that no rank trains, such as a backbone below a trained head. Collective."""
    ids = unclaimed(model)
    if not ids:
        return {}
    ids -= trained_by_local_optimizers() | ddp.ignored(model)
    named = {name: p for name, p in model.named_parameters() if id(p) in ids}
    common = set.intersection(*ranks.gather({(name, p.shape) for name, p in named.items()}))
    return {name: p for name, p in named.items() if (name, p.shape) in common}


def trained_by_local_optimizers() -> set[int]:
    """Return the ids of the trainable parameters that each rank updates with a plain optimizer.

    An optimizer that shares parameters with a wrapped one does not count: it is for another stage of the training.
    """
    wrapped = _held_by_wrapped_optimizers()
    ids: set[int] = set()
    for each in gc.get_objects():  # nothing leads from a parameter to its optimizer
        if torch.optim.Optimizer in type(each).__mro__:  # `isinstance` would wake lazy objects
            held = [p for group in vars(each).get("param_groups", ()) for p in group["params"]]
            if wrapped.isdisjoint(map(id, held)):
                ids |= {id(p) for p in held if p.requires_grad}
    return ids


def _held_by_wrapped_optimizers() -> set[int]:
    return {id(p) for optimizer in _optimizers for p in parameters_of(optimizer)}


@torch.no_grad()
def _is_near(p: Tensor, other: Tensor) -> bool:
    if p.shape != other.shape or is_wrapper(p) or is_wrapper(other):
        return False
    return bool(p.dist(other.to(p)) <= other.to(p).norm())
