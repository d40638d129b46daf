"""Find the parameters that each rank trains by itself, such as the embeddings of its own users.

Horovod averages only the gradients of its optimizer, and DDP only those of its module. So a script for either may rely
on other trainable parameters being left alone. Such a parameter is *unclaimed* until a wrapped optimizer holds it.

* The gradients of an unclaimed parameter are never averaged.
* It is broadcast like any other, as a backbone below a trained head must be, unless it is *kept*. Only the constructor
  of a wrapped optimizer decides that. Later, a rank's own values look the same as a checkpoint that rank 0 has loaded.
* `averaged()` gives its mean, as a moving average needs, unless it is *rank-local*.

This guess is frozen: add no rule to it. A script for which it is wrong passes `own_parameters`, and then nothing is
guessed.
"""

import gc
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.pytorch import ddp, hooks
from horovod_dpsgd.pytorch.optimizers import parameters_of
from horovod_dpsgd.system.instances import instances_of


@dataclass
class _Unclaimed:
    parameter: Tensor
    has_had_gradient: bool = False
    is_kept: bool = False
    is_of_horovod: bool = False  # an `hvd.DistributedOptimizer` holds it, so all ranks share it

    def __post_init__(self) -> None:
        self.follow(self.parameter)

    def follow(self, parameter: Tensor) -> None:
        self.parameter = parameter
        self.hook = hooks.after_gradient(parameter, self._note_gradient)

    def _note_gradient(self, _gradient: Tensor) -> None:
        self.has_had_gradient = True


_optimizers = WeakSet[torch.optim.Optimizer]()
_of_model = WeakKeyDictionary[nn.Module, dict[str, _Unclaimed]]()  # by name, on which ranks can agree
_named = WeakSet[nn.Module]()  # the models whose rank-local parameters the script has named


def name_own(model: nn.Module, parameters: Iterable[Tensor]) -> None:
    """Take these parameters, and no others, for rank-local. Raises ValueError for one that cannot be."""
    given = set(map(id, parameters))
    if not given.issubset(map(id, model.parameters())):
        raise ValueError("own_parameters must be parameters of the model, such as model.users.parameters()")
    for module in model.modules():
        if isinstance(module, DistributedDataParallel) and (averaged := _names(module, given - ddp.ignored(model))):
            raise ValueError(f"own_parameters has {min(averaged)}, which DistributedDataParallel averages")
    module = model.module if isinstance(model, DistributedDataParallel) else model
    ddp.ignore(module, _names(module, given))
    _named.add(module)


def register(optimizer: torch.optim.Optimizer, model: nn.Module, left_alone: Iterable[Tensor], ranks: Learners) -> None:
    """Note a wrapped optimizer, before its weights are broadcast. Collective.

    Args:
        left_alone: The parameters of its model that the script averages only through an optimizer.
    """
    _optimizers.add(optimizer)
    if model not in _of_model:
        # Ranks may free an earlier optimizer at different times
        claimed = set().union(*ranks.gather(_names(model, _wrapped())))
        trains_copies = not claimed  # such as master weights, which the script writes back to the model
        names = set() if trains_copies else _names(model, {id(p) for p in left_alone if p.requires_grad}) - claimed
        _of_model[model] = {name: _Unclaimed(p) for name, p in model.named_parameters() if name in names}
    for each in _of_model:
        _unclaimed(each)  # now, for the same reason
    note_horovods(model)
    if model not in _named:
        _choose_kept(model, ranks)

    # An optimizer that holds tensors outside the model may train some layers through master weights
    if not set(model.parameters()).issuperset(parameters_of(optimizer)):
        _claim(_of_model[model], lambda each: not each.is_kept)


def note_horovods(model: nn.Module) -> dict[str, Tensor]:
    """Note the unclaimed parameters that an `hvd.DistributedOptimizer` holds. Return those that were kept until now.

    The script may make that optimizer after it has wrapped ours, out of one that was plain then.
    """
    found = _unclaimed(model)
    if not found:
        return {}
    held = {id(p) for each in instances_of(torch.optim.Optimizer) if _is_horovods(each) for p in _held_by(each)}
    were_kept = {}
    for name, each in found.items():
        if id(each.parameter) in held:
            if each.is_kept:
                were_kept[name] = each.parameter
            each.is_of_horovod = True
            each.is_kept = False
    return were_kept


def of_horovod(model: nn.Module) -> set[int]:
    """Return the ids of the unclaimed parameters whose gradients Horovod is known to average."""
    return {id(each.parameter) for each in _unclaimed(model).values() if each.is_of_horovod}


def unclaimed(model: nn.Module) -> set[int]:
    """Return the ids of the unclaimed parameters."""
    return {id(each.parameter) for each in _unclaimed(model).values()}


def kept(model: nn.Module) -> set[int]:
    """Return the ids of the unclaimed parameters that are not broadcast."""
    return {id(each.parameter) for each in _unclaimed(model).values() if each.is_kept}


def with_gradients(model: nn.Module) -> set[int]:
    """Return the ids of the unclaimed parameters that have had a gradient on this rank."""
    return {id(each.parameter) for each in _unclaimed(model).values() if each.has_had_gradient}


def with_late_optimizer(model: nn.Module) -> set[int]:
    """Return the ids of the unclaimed parameters that are broadcast, although a plain optimizer holds them by now."""
    if model in _named:
        return set()
    return _with_plain_optimizer(unclaimed(model) - kept(model) - of_horovod(model))


def of_rank(model: nn.Module) -> set[int]:
    """Return the ids of the parameters that this rank knows to be rank-local.

    A script may also update them by hand, which only their gradients show. But the layers of a target network
    may have gradients too, and these have the shapes of the weights that they follow.
    """
    local = kept(model) | with_late_optimizer(model)
    candidates = with_gradients(model) - of_horovod(model)
    if not candidates or model in _named:
        return local
    shapes = {p.shape for p in _wrapped().values()}
    for module in model.modules():
        layer = [p for p in module.parameters(recurse=False) if id(p) in candidates]
        may_be_a_copy = all(p.shape in shapes for p in layer)
        if not may_be_a_copy:
            local.update(map(id, layer))
    return local


def find(model: nn.Module, ranks: Learners) -> set[int]:
    """Return the ids of the parameters that any rank knows to be rank-local. Collective."""
    if model not in _of_model:
        return set()
    names = set().union(*ranks.gather(_names(model, of_rank(model))))
    return {id(p) for name, p in model.named_parameters() if name in names}


def _unclaimed(model: nn.Module) -> dict[str, _Unclaimed]:
    found = _of_model.get(model)
    if not found:
        return {}
    for name, p in model.named_parameters():
        is_replaced = name in found and p is not found[name].parameter  # as by load_state_dict(assign=True)
        if is_replaced and p.requires_grad and p.is_leaf:  # meta-learning puts computed weights there for a while
            found[name].hook.remove()
            found[name].follow(p)
    wrapped = _wrapped()
    _claim(found, lambda each: id(each.parameter) in wrapped)
    return found


def _claim(found: dict[str, _Unclaimed], is_claimed: Callable[[_Unclaimed], bool]) -> None:
    for name in [name for name, each in found.items() if is_claimed(each)]:
        found.pop(name).hook.remove()


def _choose_kept(model: nn.Module, ranks: Learners) -> None:
    """Keep the unclaimed parameters that a plain optimizer holds on any rank, or whose shapes differ. Collective."""
    found = _unclaimed(model)
    own = _with_plain_optimizer(unclaimed(model) - of_horovod(model))
    if own:
        gc.collect()  # which is slow, but the script may have dropped these optimizers
        own = _with_plain_optimizer(own)
    shared = {(name, each.parameter.shape) for name, each in found.items() if id(each.parameter) not in own}
    common = set.intersection(*ranks.gather(shared))
    for name, each in found.items():
        each.is_kept |= (name, each.parameter.shape) not in common  # a later stage may have frozen it


def _names(model: nn.Module, ids: Container[int]) -> set[str]:
    return {name for name, p in model.named_parameters() if id(p) in ids}


def _wrapped() -> dict[int, Tensor]:
    """Return the parameters of all wrapped optimizers, by id."""
    return {id(p): p for optimizer in _optimizers for p in parameters_of(optimizer)}


def _with_plain_optimizer(ids: set[int]) -> set[int]:
    """Return those ids whose parameters are trainable, and are held by a plain optimizer.

    An optimizer that shares parameters with a wrapped one does not count: it is for another stage of the training.
    """
    if not ids:
        return set()
    wrapped = _wrapped().keys()
    trained: set[int] = set()
    for each in instances_of(torch.optim.Optimizer):  # nothing leads from a parameter to its optimizer
        held = _held_by(each)
        if wrapped.isdisjoint(map(id, held)):
            trained |= {id(p) for p in held if p.requires_grad}
    return ids & trained


def _held_by(optimizer: torch.optim.Optimizer) -> list[Tensor]:
    """Return its own parameters: none for a wrapper, or if its constructor has failed."""
    return [p for group in vars(optimizer).get("param_groups", ()) for p in group["params"]]


def _is_horovods(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether Horovod averages its gradients over all ranks, which are its process set 0."""
    process_set = getattr(vars(optimizer).get("process_set"), "process_set_id", 0)
    return hasattr(type(optimizer), "skip_synchronize") and not process_set
