"""Broadcast the trainable parameters that no optimizer holds, such as a backbone below a trained head.

The constructor has to do it, since the script may copy the model or cache features right afterwards. It cannot know
whether the script is about to create a plain optimizer for them. Nor can it restore a rank's values then: the script
may have broadcast them itself, which leaves no trace. So that order gets a warning.
"""

from weakref import WeakKeyDictionary

from torch import nn

from horovod_dpsgd.algorithms import rank_local
from horovod_dpsgd.algorithms.base import broadcast_parameters
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import checksum
from horovod_dpsgd.script.warnings import listed, log

# The names of the parameters that the constructor has changed on any rank
_overwritten = WeakKeyDictionary[nn.Module, set[str]]()


def broadcast_when_wrapped(model: nn.Module, ranks: Learners) -> None:
    """Broadcast them for the model's first optimizer only: later each rank may have trained them. Collective."""
    if model in _overwritten or not rank_local.unclaimed(model):
        return
    changed = _broadcast(model, ranks)
    _overwritten[model] = set().union(*ranks.gather(changed))


def broadcast_at_first_step(model: nn.Module, ranks: Learners) -> bool:
    """Broadcast them again, since rank 0 may have loaded others. Return whether this rank kept its own. Collective."""
    if _overwritten.get(model) and ranks.rank == 0:
        _warn_of_late_optimizer(model)
    return not _broadcast(model, ranks)


def _broadcast(model: nn.Module, ranks: Learners) -> set[str]:
    """Broadcast them, and return the names of those that have changed on this rank."""
    untrained = rank_local.untrained(model, ranks)
    if not untrained:
        return set()
    before = {name: checksum([p]) for name, p in untrained.items()}
    broadcast_parameters(untrained, ranks)
    return {name for name, p in untrained.items() if checksum([p]) != before[name]}


def _warn_of_late_optimizer(model: nn.Module) -> None:
    local = rank_local.trained_by_local_optimizers()
    names = [name for name, p in model.named_parameters() if name in _overwritten[model] and id(p) in local]
    _overwritten[model].clear()
    if names:
        log.warning(
            "DecentralizedOptimizer() gave all ranks rank 0's %s, because no optimizer held these parameters yet. "
            "To keep each rank's own values, create their optimizer before you wrap the other one",
            listed(names),
        )
