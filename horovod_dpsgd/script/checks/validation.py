"""Refuse models and optimizers that do not work with DPSGD, with a message that names the cause and an alternative."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, NoReturn

import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd.algorithms.learner.multi_rank import Replicated
from horovod_dpsgd.parameters import checksum
from horovod_dpsgd.pytorch.combined import members_of
from horovod_dpsgd.pytorch.optimizers import parameters_of, step_hooks_called_by
from horovod_dpsgd.pytorch.process_groups import LargestMessage, collectives_so_far
from horovod_dpsgd.script.warnings import listed, log
from horovod_dpsgd.script.wrapper import Wrapper

# Classes of modules. PyTorch's own DistributedDataParallel is supported; NVIDIA's Apex has another of the same name
AVERAGE_GRADIENTS = {"DistributedDataParallel", "FullyShardedDataParallel", "DeepSpeedEngine"}


def check_arguments(optimizer: object, model: object, may_be_sharded: bool = False) -> bool:
    """Raise TypeError or ValueError unless each learner can train this model with this optimizer.

    Returns whether the model is sharded.

    Args:
        may_be_sharded: Whether a learner can be several processes that work together.
    """
    if not (hasattr(optimizer, "param_groups") and isinstance(model, nn.Module)):
        given = f"{type(optimizer).__name__} and {type(model).__name__}"
        raise TypeError(f"DecentralizedOptimizer takes an optimizer and a model, in this order, not {given}")
    if isinstance(optimizer, Wrapper):
        raise ValueError("the optimizer is a DecentralizedOptimizer already: wrap the plain one, and only once")
    if any(map(nn.parameter.is_lazy, (*model.parameters(), *model.buffers()))):
        raise ValueError("the model has lazy layers without weights: run a forward pass before you wrap its optimizer")
    others = (module for module in model.modules() if not isinstance(module, DistributedDataParallel))
    classes = {base.__name__ for thing in (*others, *model.parameters()) for base in type(thing).__mro__}
    is_sharded = bool(classes & {"FSDPModule", "DTensor"})
    if is_sharded and not may_be_sharded:
        raise ValueError(
            f"the model is sharded by {'fully_shard' if 'FSDPModule' in classes else 'tensor parallelism'}: give "
            'DecentralizedOptimizer the mesh over its replicas, as mesh=mesh["replicate"] (docs/hosts.md)'
        )
    names = classes & AVERAGE_GRADIENTS
    if hasattr(optimizer, "skip_synchronize"):
        names.add("Horovod's DistributedOptimizer")
    if names:
        raise ValueError(
            f"{names.pop()} averages the gradients of all learners, which is SSGD: remove it, and give "
            "DecentralizedOptimizer the plain model and optimizer"
        )
    if not is_sharded and _holds_process_group(optimizer):
        _refuse(optimizer)
    return is_sharded


def warn_if_merged(replica: Replicated, model: nn.Module) -> None:
    """Warn if the ranks of a learner hold different parameters outside DDP. Collective, before they are broadcast."""
    replicated = [module for module in model.modules() if isinstance(module, DistributedDataParallel)]
    inside = set(nn.ModuleList(replicated or [model]).parameters())
    outside = [p for p in parameters_of(replica.optimizer) if p not in inside]
    first, *others = replica.gradients.ranks.gather(checksum(outside))
    if any(other != first for other in others) and replica.learners.rank == 0:
        log.warning(
            "the ranks of this learner hold different parameters outside DDP (shapes %s), which are now merged. If "
            "each rank has its own part of a layer, shard it with fully_shard, or keep it out of all averaging with "
            "an unwrapped `torch.optim.AdamW(part.parameters())`. If they are copies, give them the same seed",
            listed([str(tuple(p.shape)) for p in outside]),
        )


def _holds_process_group(thing: object, depth: int = 2) -> bool:
    """Look into an optimizer and its helpers. A model that it holds may well be under DistributedDataParallel."""
    if isinstance(thing, distributed.ProcessGroup):
        return thing.size() > 1
    attributes = getattr(thing, "__dict__", {}) if depth and not isinstance(thing, nn.Module) else {}
    return any(_holds_process_group(value, depth - 1) for value in attributes.values())


def _refuse(optimizer: object) -> NoReturn:
    raise ValueError(
        f"{type(optimizer).__name__} works together over the ranks, and assumes that their weights or gradients are "
        "equal. Under DPSGD they differ: use its single-device class, or the plain optimizer inside it (for local SGD "
        "pass local_steps; for a sharded state see docs/hosts.md)"
    )


class LocalUpdates:
    """Refuses an optimizer that sends weights or gradients to other ranks in its update.

    Counting collective calls is cheap, but also counts harmless ones: those of other threads, and sums of norms. So
    once the count has changed during an update, message sizes are inspected until it changes in another one.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, is_trusted: bool) -> None:
        self._optimizer = optimizer
        self._is_trusted = is_trusted
        self._largest: LargestMessage | None = None
        self._count = 0

    @contextmanager
    def checked(self) -> Iterator[None]:
        """Raise ValueError after the block if the update in it has sent more than a number for each parameter."""
        if self._is_trusted:
            yield
            return
        self._count = collectives_so_far()
        members = members_of(self._optimizer)
        inner = [value for member in members for value in vars(member).values() if hasattr(value, "param_groups")]
        with self._largest or nullcontext(), step_hooks_called_by(self.unchecked, {self._optimizer, *members, *inner}):
            yield
        if collectives_so_far() == self._count:
            return
        if self._largest is None:
            self._largest = LargestMessage()
        elif self._largest.numel > sum(len(group["params"]) for group in self._optimizer.param_groups):
            _refuse(self._optimizer)
        else:
            self._is_trusted = True

    def unchecked(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call the script's closure or step hook, which may send what it likes."""
        if self._is_trusted:
            return function(*arguments)
        count = collectives_so_far()
        numel = self._largest.numel if self._largest else 0
        result = function(*arguments)
        self._count += collectives_so_far() - count
        if self._largest:
            self._largest.numel = numel
        return result
