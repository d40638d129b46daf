"""Models that `fully_shard` (FSDP2) divides among processes: each shard is averaged with the same shard elsewhere.

Processes that hold one model together are a replica, and here a learner is a replica: of each, the processes with the
same shard exchange it among themselves. All of these groups use the same topology, so replicas average as a whole.
Inside a replica nothing changes: PyTorch gathers weights and averages gradients.

The algorithms see plain parameters, which are views of this process's shards, and an optimizer that holds them.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from horovod_dpsgd.algorithms.base import map_state
from horovod_dpsgd.algorithms.learner.replica import Replica, State
from horovod_dpsgd.errors import MachineError, ModelError
from horovod_dpsgd.job.groups.torch_distributed import TorchGroup
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.pytorch.dtensor import local, local_like, sharded_like
from horovod_dpsgd.pytorch.optimizers import parameters_of
from horovod_dpsgd.pytorch.state import by_number, own_names, with_metadata
from horovod_dpsgd.script.state.registered import sharded_for
from horovod_dpsgd.script.state.state_sync import DECENTRALIZED

# The rest of an optimizer's own state is laid out by shards: that of the codec, and a message in flight
PORTABLE = ("format", "step", "saved_by", "options", "progress", "data_positions", "rescaling", "unaveraged")

_shards: weakref.WeakKeyDictionary[nn.Module, Shards] = weakref.WeakKeyDictionary()  # optimizers can share a model


class Sharded(Replica):
    """Connects the ranks that hold the shards of one model.

    Args:
        counterparts: The ranks that hold the same shard as this one, one in each replica.

    Attributes:
        sharded_model: The model as `fully_shard` has left it.
    """

    is_sharded = True
    model: Shards

    def __init__(self, optimizer: torch.optim.Optimizer, model: nn.Module, counterparts: Learners) -> None:
        if model not in _shards:
            _shards[model] = Shards(model)
        super().__init__(ShardOptimizer(optimizer, _shards[model]), _shards[model], counterparts)
        self.script_optimizer = optimizer
        self.sharded_model = model

    @staticmethod
    def of_script(
        optimizer: torch.optim.Optimizer, model: nn.Module, job: Learners, mesh: DeviceMesh | None
    ) -> Sharded:
        """Return the replica of a model that a script has sharded. Collective.

        Raises MachineError under MPI, and ValueError if the model is not sharded over the ranks of one learner.

        Args:
            job: All processes.
            mesh: Over the replicas, with one dimension. None in an elastic job, where a learner is one.
        """
        meshes = {p.device_mesh for p in model.parameters() if isinstance(p, DTensor)}
        if mesh is not None:
            others = set(mesh.mesh.flatten().tolist()) - {job.rank}
            if mesh.ndim == 1 and any(others & set(own.mesh.flatten().tolist()) for own in meshes):
                raise ValueError('the model is sharded by the whole mesh: give fully_shard mesh=mesh["shard"]')
            return Sharded(optimizer, model, replicas(job, mesh))

        ranks = job.fixed_group
        if any(own.size() != ranks.size for own in meshes):
            raise ModelError(f"an elastic learner is one replica: shard the model over all {ranks.size} ranks")
        replica = Sharded(optimizer, model, job.counterparts(range(ranks.rank, job.size, ranks.size)))
        replica.rank = ranks.rank
        replica.size = ranks.size
        return replica

    def refresh(self) -> None:
        self.model.refresh()

    def agree_on_update(self, update: bool) -> bool:
        return all(self.learners.gather_local(update))

    def whole_state(self, state: State) -> State:
        own = state[DECENTRALIZED]
        whole = self._portable(own, sharded_like) | {"model": self.sharded_model.state_dict(), "beside": self._beside()}
        return state | {"state": self.script_optimizer.state_dict()["state"], DECENTRALIZED: whole}

    def own_state(self, state: State) -> State:
        """It also loads the weights into the script's model, which knows their names."""
        parameters = by_number(self.script_optimizer, state)
        parts = {k: map_state(partial(local_like, parameters.get(k)), values) for k, values in state["state"].items()}
        state = state | {"state": parts}
        saved = state.get(DECENTRALIZED)
        if saved:
            model = self.sharded_model
            current = model.state_dict()
            weights = with_metadata(sharded_for(current, saved["model"]), current)
            model.load_state_dict(weights, strict=not saved["left_out"])
            self.refresh()
            beside = list(map(local_like, self._beside(), saved["beside"], strict=False))
            own = self._portable(saved, local_like, "/") | {"model": self.model.state_dict(), "beside": beside}
            state[DECENTRALIZED] = own
        return state

    def _beside(self) -> list[Tensor]:
        of_model = set(self.sharded_model.parameters())
        return [p.detach() for p in parameters_of(self.script_optimizer) if p not in of_model]

    def _portable(self, own: State, convert: Callable[[Any, Any], Any], separator: str = ".") -> State:
        """Return the entries that do not depend on the shards, and an outer optimizer's with `convert`ed tensors."""
        portable = {key: own[key] for key in PORTABLE if key in own}
        portable.update(wrapped={}, left_out={})
        outer = own.get("outer")
        if outer:
            named = dict(self.sharded_model.named_parameters())
            names = list(own_names([name.replace("/", ".") for name in outer["names"]], named).values())
            like = [partial(convert, named.get(name)) for name in names]
            momenta = {k: map_state(like[k], values) for k, values in outer["optimizer"]["state"].items()}
            portable["outer"] = {
                "names": [name.replace(".", separator) for name in names],
                "starts": [change(start) for change, start in zip(like, outer["starts"], strict=True)],
                "optimizer": outer["optimizer"] | {"state": momenta},
            }
        return portable


def replicas(learners: Learners, mesh: DeviceMesh) -> Learners:
    if mesh.ndim != 1:
        raise ValueError(f'the mesh has {mesh.ndim} dimensions: give the one over the replicas, as mesh["replicate"]')
    if not isinstance(learners.group, TorchGroup):
        raise MachineError("shards are averaged by torch.distributed: start the script with torchrun")
    return learners.counterparts(mesh.mesh.tolist())


class Shards(nn.Module):
    """This process's part of a model: plain parameters with the memory of its shards, and the model's buffers."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self._model = weakref.ref(model)
        self._reshard()
        self.of: dict[Tensor, nn.Parameter] = {}
        for name, p in model.named_parameters():
            self.register_parameter(name.replace(".", "/"), self.shard_of(p))  # these names must not contain dots
        self.refresh()

    def shard_of(self, p: Tensor) -> nn.Parameter:
        """Return the plain parameter for one of the model, or for one that an optimizer holds beside it."""
        if p not in self.of:
            self.of[p] = nn.Parameter(local(p), p.requires_grad)
        return self.of[p]

    def _reshard(self) -> None:
        """Free the all-gathered weights, so that the next forward pass gathers current ones."""
        model = self._model()
        for module in model.modules() if model is not None else ():
            if isinstance(module, FSDPModule):
                module.reshard()

    @torch.no_grad()
    def refresh(self) -> None:
        """Point to the current memory of the shards and their gradients, which PyTorch may have reallocated."""
        self._reshard()
        for p, shard in self.of.items():
            shard.data = local(p)
            shard.requires_grad_(p.requires_grad)
            shard.grad = None if p.grad is None else local(p.grad)
        model = self._model()
        if model is not None:  # a forward pass may replace buffers
            self._buffers.update({name.replace(".", "/"): buffer for name, buffer in model.named_buffers()})


class ShardOptimizer(torch.optim.Optimizer):
    """An optimizer as the algorithms see it: it holds shards, and its state has plain tensors, which can be saved."""

    def __init__(self, optimizer: torch.optim.Optimizer, shards: Shards) -> None:
        self._optimizer = optimizer
        self._shards = shards

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        shard_of = self._shards.shard_of
        return [group | {"params": list(map(shard_of, group["params"]))} for group in self._optimizer.param_groups]

    @property
    def state(self) -> Any:  # type: ignore[override]
        return self._optimizer.state

    def step(self, closure: Callable[[], float] | None = None, *args: Any, **kwargs: Any) -> Any:
        return self._optimizer.step(closure, *args, **kwargs)

    def state_dict(self) -> dict[str, Any]:
        state = self._optimizer.state_dict()
        shards = {index: {k: local(v) for k, v in values.items()} for index, values in state["state"].items()}
        return state | {"state": shards}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._optimizer.load_state_dict(self.as_sharded(state_dict))

    def as_sharded(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        """Return a state dict as the optimizer inside has it: each tensor knows which shard of the whole it is."""
        parameters = by_number(self._optimizer, state_dict)
        state = {
            number: {key: sharded_like(parameters[number], value) for key, value in values.items()}
            for number, values in state_dict["state"].items()
        }
        return state_dict | {"state": state}
