"""The initial state of a `DecentralizedOptimizer`: rank 0's weights and state, or what each learner has loaded.

A script may load its checkpoint before or after it wraps the optimizer, and on all learners or, like scripts for
Horovod, on rank 0 alone. So the learners agree on the state again when the first step begins.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakTensorKeyDictionary

from horovod_dpsgd.algorithms import averaging
from horovod_dpsgd.algorithms.base import copy_state, map_state
from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.algorithms.moving import Followers
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import checksum, running_statistics

DECENTRALIZED = "decentralized"  # the key of DPSGD's own state in a PyTorch state dict

# The checksums of tensors when the optimizer of their model was closed. PyTorch's count of writes to a tensor misses
# those of fused optimizers and to p.data
_closed = WeakTensorKeyDictionary()


def learnt(model: nn.Module) -> list[Tensor]:
    """Return what learners may have each their own of: weights, statistics of BatchNorm, and moving averages."""
    weights = (p for p in model.parameters() if p.is_floating_point())
    return [*weights, *running_statistics(model), *Followers(model, [model]).buffers]


def start_from_mean(model: nn.Module, learners: Learners) -> bool:
    """Average what an optimizer that was closed has trained, and what is unchanged since on all learners. Collective.

    Returns whether there was anything of this kind.
    """
    tensors = learnt(model)
    unchanged = learners.gather([t in _closed and _closed.pop(t) == checksum([t]) for t in tensors])
    if len(set(map(len, unchanged))) > 1:
        return False  # their models differ, which is an error later
    kept = [t for t, everywhere in zip(tensors, map(all, zip(*unchanged, strict=True)), strict=True) if everywhere]
    followers = Followers(model, [model])
    masks = {id(b) for b in followers.buffers if not followers.follows(b)}  # or something else that has no mean
    everyone = zip(*learners.gather([(checksum([t]), id(t) in masks) for t in kept]), strict=True)
    # Frozen ones may differ too, if they have been trained; those that are equal stay so to the bit
    differ = [
        t for t, pairs in zip(kept, everyone, strict=True) if len(set(pairs)) > 1 and not any(mask for _, mask in pairs)
    ]
    statistics = {id(b) for b in running_statistics(model)}
    averaging.average_([t for t in differ if id(t) not in statistics], learners)
    averaging.average_([t for t in differ if id(t) in statistics], learners, torch.float64)
    return bool(kept)


def note_closed(tensors: Iterable[Tensor]) -> None:
    """Remember that the optimizer of these tensors' model was closed, for `start_from_mean`."""
    for t in tensors:
        _closed[t] = checksum([t])


class Loaded(NamedTuple):
    """What a learner has loaded, for the agreement on the initial state.

    name: identifies the learner and its topology.
    loaded: whether it has loaded a state.
    saved_by, step: the name of the learner that saved this state, and its step; None in a plain optimizer's state.
    weights: the checksum of its weights.
    has_begun: whether training has begun, after which weights differ.
    """

    name: str
    loaded: bool = False
    saved_by: str | None = None
    step: int | None = None
    weights: int = 0
    has_begun: bool = False


class Start:
    """The state dict of a `DecentralizedOptimizer`, and the agreement on the initial state.

    has_begun: whether the learners have agreed on the model's weights before; another optimizer may have done it.
    """

    def __init__(self, algorithm: Decentralized, has_begun: bool) -> None:
        self.algorithm = algorithm
        self.has_begun = has_begun
        self.is_agreed = False
        learners, topology = algorithm.learners, algorithm.topology
        name = f"learner {learners.rank} of {learners.size}, topology {topology.name}, seed {topology.seed}"
        self._loaded = Loaded(name)

    def state_dict(self) -> dict[str, Any]:
        """Return the optimizer's state dict, with this learner's weights and step under the key `DECENTRALIZED`."""
        algorithm = self.algorithm
        state = {"step": algorithm.step, "saved_by": self._loaded.name, "model": algorithm.model.state_dict()}
        state["beside"] = self._beside_the_model()
        return copy_state(algorithm.optimizer.state_dict() | {DECENTRALIZED: state | algorithm.own_state()})

    def _beside_the_model(self) -> list[Tensor]:
        """Return the optimizer's parameters that are not the model's: a loss function's, for instance."""
        of_model = {id(p) for p in self.algorithm.model.parameters()}
        return [p.detach() for p in self.algorithm.held_parameters() if id(p) not in of_model]

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load such a state dict, or a plain optimizer's. `agree` then tells the other learners."""
        if "saved_by" in state and "optimizer" in state:  # format 1: the optimizer's state has a key
            state = state["optimizer"] | {DECENTRALIZED: state}
        own_state = state.get(DECENTRALIZED, {})
        self.algorithm.optimizer.load_state_dict(copy_state({k: v for k, v in state.items() if k != DECENTRALIZED}))
        if own_state.get("saved_by") == self._loaded.name:
            self.algorithm.model.load_state_dict(own_state["model"])
            for p, saved in zip(self._beside_the_model(), own_state.get("beside", ()), strict=False):
                p.copy_(saved)
        if own_state:
            self.has_begun = False
        self._own_state = own_state
        self._loaded = Loaded(self._loaded.name, True, own_state.get("saved_by"), own_state.get("step"))
        self.is_agreed = False

    def agree(self) -> bool:
        """Bring all learners to a common initial state. Collective.

        If each learner has loaded its own state, all resume from these. If only rank 0 has loaded a state, or all have
        loaded the same one, all start from rank 0's current state. Any other combination raises ValueError on all
        learners. If nobody has loaded a state, but weights differ before the first step, all take rank 0's weights.

        Returns whether this learner has kept its weights: if not, gradients that it took before are of other weights.
        """
        algorithm = self.algorithm
        weights = checksum(algorithm.named_weights().values())
        loaded = self._loaded._replace(weights=weights, has_begun=self.has_begun)
        everyone: list[Loaded] = algorithm.learners.gather(loaded)
        self.is_agreed, self.has_begun, self._loaded = True, True, Loaded(self._loaded.name)
        first = everyone[0]
        if all(peer.saved_by == peer.name for peer in everyone):
            for peer in everyone:
                if peer.step != first.step:
                    raise ValueError(
                        f"{peer.name} was given the state of step {peer.step}, learner 0 that of step {first.step}"
                    )
            algorithm.go_on(first.step or 0)
            algorithm.load_own_state(self._own_state)
            return True
        shares_state = any(peer.loaded for peer in everyone) and not all(
            peer.loaded and peer.saved_by is None for peer in everyone
        )
        if shares_state:
            for peer in everyone:
                if not first.loaded or (peer.loaded and peer.saved_by != first.saved_by):
                    raise ValueError(f"the state of {peer.saved_by or 'a plain optimizer'} was given to {peer.name}")
        differ = not first.has_begun and any(peer.weights != first.weights for peer in everyone)
        if differ:
            algorithm.broadcast_weights()
        if differ or shares_state:
            broadcast_state(algorithm.optimizer, algorithm.learners)
        if shares_state or not first.has_begun:
            algorithm.go_on(algorithm.step if first.step is None else first.step)
        return not differ or weights == first.weights


class Placeholder(NamedTuple):
    """Stands for a tensor in a state that is sent without its tensors."""

    shape: torch.Size
    dtype: torch.dtype


def broadcast_state(optimizer: torch.optim.Optimizer, learners: Learners) -> None:
    """Broadcast rank 0's hyper-parameters and optimizer state to all learners. Collective."""
    tensors: list[Tensor] = []

    def take_out(leaf: Any) -> Any:
        if not isinstance(leaf, Tensor):
            return leaf
        tensors.append(leaf)
        return Placeholder(leaf.shape, leaf.dtype)

    def receive(leaf: Any) -> Any:
        if not isinstance(leaf, Placeholder):
            return leaf
        tensor = torch.empty(leaf.shape, dtype=leaf.dtype, device="cpu")
        learners.broadcast_(tensor)
        return tensor

    outline = map_state(take_out, optimizer.state_dict())
    first = learners.broadcast(outline)
    if not any(learners.gather(bool(tensors) or outline != first)):
        return  # the usual case: new optimizers with equal hyper-parameters
    if learners.rank == 0:
        for tensor in tensors:
            learners.broadcast_(tensor)
    else:
        optimizer.load_state_dict(map_state(receive, first))
