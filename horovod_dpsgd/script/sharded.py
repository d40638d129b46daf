"""Models that `fully_shard` (FSDP2) divides among processes: each shard is averaged with the same shard elsewhere.

Processes that hold one model together are a replica, and here a learner is a replica: of each, the processes with the
same shard exchange it among themselves. All of these groups use the same topology, so replicas average as a whole.
Inside a replica nothing changes: PyTorch gathers weights and averages gradients.

The algorithms see plain parameters, which are views of this process's shards, and an optimizer that holds them.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job import subgroups
from horovod_dpsgd.job.groups.torch_distributed import TorchGroup
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.pytorch.state import by_number

try:
    from torch.distributed.fsdp import FSDPModule
    from torch.distributed.tensor import DTensor
except ImportError as error:
    raise MachineError(f"sharded models need PyTorch 2.6 or newer; with {torch.__version__}: {error}") from error

_shards: weakref.WeakKeyDictionary[nn.Module, Shards] = weakref.WeakKeyDictionary()


def replica(
    learners: Learners, optimizer: torch.optim.Optimizer, model: nn.Module, mesh: DeviceMesh
) -> tuple[Learners, ShardOptimizer, Shards]:
    """Return what algorithms see of this process's shards, and of the processes that hold the same ones. Collective.

    mesh: over the replicas, with one dimension. Raises MachineError under MPI, and ValueError if gradients are averaged
    over replicas, too, because the model was sharded by the whole mesh.
    """
    others = set(mesh.mesh.flatten().tolist()) - {learners.rank}
    meshes = {p.device_mesh for p in model.parameters() if isinstance(p, DTensor)}
    if mesh.ndim == 1 and any(others & set(own.mesh.flatten().tolist()) for own in meshes):
        raise ValueError('the model is sharded by the whole mesh: give fully_shard mesh=mesh["shard"]')
    if model not in _shards:  # several optimizers can share a model
        _shards[model] = Shards(model)
    shards = _shards[model]
    return replicas(learners, mesh), ShardOptimizer(optimizer, shards), shards


def replicas(learners: Learners, mesh: DeviceMesh) -> Learners:
    if mesh.ndim != 1:
        raise ValueError(f'the mesh has {mesh.ndim} dimensions: give the one over the replicas, as mesh["replicate"]')
    if not isinstance(learners.group, TorchGroup):
        raise MachineError("shards are averaged by torch.distributed: start the script with torchrun")
    return subgroups.among(learners, mesh.mesh.tolist())


class Shards(nn.Module):
    """This process's part of a model: plain parameters with the memory of its shards, and the model's buffers."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self._model = weakref.ref(model)
        self._reshard()
        self.of: dict[Tensor, nn.Parameter] = {}
        for name, p in model.named_parameters():
            self.of[p] = nn.Parameter(_local(p), p.requires_grad)
            self.register_parameter(name.replace(".", "/"), self.of[p])  # these names must not contain dots
        for name, buffer in model.named_buffers():
            self.register_buffer(name.replace(".", "/"), buffer)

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
            shard.data = _local(p)
            shard.requires_grad_(p.requires_grad)
            shard.grad = None if p.grad is None else _local(p.grad)


class ShardOptimizer(torch.optim.Optimizer):
    """An optimizer as the algorithms see it: it holds shards, and its state has plain tensors, which can be saved."""

    def __init__(self, optimizer: torch.optim.Optimizer, shards: Shards) -> None:
        self._optimizer, self._shards = optimizer, shards
        self.of_whole_tensors = optimizer  # its groups hold the learning rates that the step uses

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        shards = self._shards.of
        return [group | {"params": [shards[p] for p in group["params"]]} for group in self._optimizer.param_groups]

    @property
    def state(self) -> Any:  # type: ignore[override]
        return self._optimizer.state

    def step(self, closure: Callable[[], float] | None = None, *args: Any, **kwargs: Any) -> Any:
        return self._optimizer.step(closure, *args, **kwargs)

    def state_dict(self) -> dict[str, Any]:
        state = self._optimizer.state_dict()
        shards = {index: {k: _local(v) for k, v in values.items()} for index, values in state["state"].items()}
        return state | {"state": shards}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._optimizer.load_state_dict(self.as_sharded(state_dict))

    def as_sharded(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        """Return a state dict as the optimizer inside has it: each tensor knows which shard of the whole it is."""
        parameters = by_number(self._optimizer, state_dict)
        state = {
            number: {key: _like(_local(value), parameters[number]) for key, value in values.items()}
            for number, values in state_dict["state"].items()
        }
        return state_dict | {"state": state}


def _local(value: Any) -> Any:
    """Return this process's part of a sharded tensor, and anything else as it is."""
    if isinstance(value, DTensor):
        value = value.to_local()
    return value.detach() if isinstance(value, Tensor) else value


def _like(value: Any, p: Tensor) -> Any:
    """Undo `_local` for a tensor of an optimizer's state that is sharded as its parameter is."""
    if isinstance(p, DTensor) and isinstance(value, Tensor) and value.shape == p.to_local().shape and value.dim():
        return DTensor.from_local(
            value.to(p.device), p.device_mesh, p.placements, run_check=False, shape=p.shape, stride=p.stride()
        )
    return value
