"""A whole copy of a model in host memory that the ranks of a learner share. Each reads and writes its own shards."""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import partial
from itertools import accumulate, compress
from typing import Any, cast

import torch
from torch import Tensor, nn

from horovod_dpsgd.algorithms.base import map_state
from horovod_dpsgd.algorithms.moving import fingerprints
from horovod_dpsgd.errors import ModelError
from horovod_dpsgd.job.elastic.ranks import Ranks
from horovod_dpsgd.parameters import ALIGNMENT
from horovod_dpsgd.pytorch import ddp
from horovod_dpsgd.pytorch.state import by_number
from horovod_dpsgd.script.frozen_weights import is_plain


class WholeCopy:
    """The copy of some modules and tensors, which may be sharded. Creating one is collective among the ranks.

    copies: for each of these, a plain tensor, or a module with the same state dict and no forward pass.
    of: the whole tensors, by the ids of the script's.
    Raises ModelError if the ranks' models differ, or hold tensors that cannot be copied.
    """

    def __init__(self, objects: Sequence[nn.Module | Tensor], ranks: Ranks) -> None:
        self._objects, self._is_leader = objects, ranks.is_leader
        tensors = self.tensors()
        if any(map(ddp.ignored, self._modules())) or not all(is_plain(local(t)) for t in tensors):
            raise ModelError("an elastic learner's ranks cannot share quantized, sparse or DDP-ignored tensors")
        if any(is_sharded(t) and cast(Any, t).device_mesh.size() != ranks.size for t in tensors):
            raise ModelError(f"a learner of an elastic job is one replica: shard the model over all {ranks.size} ranks")
        if len(set(ranks.gather(tuple((t.shape, t.dtype) for t in tensors)))) > 1:
            raise ModelError("the ranks of this learner have different models: each needs all layers, or their shards")
        sizes = [t.numel() * t.dtype.itemsize for t in tensors]
        *starts, total = accumulate((size + -size % ALIGNMENT for size in sizes), initial=ALIGNMENT)
        with ranks.shared_file(lambda path: os.truncate(path, total)) as path:
            memory = torch.from_file(path, shared=True, size=total, dtype=torch.uint8, device="cpu")
        self._wholes = [
            nn.Parameter(whole, t.requires_grad) if isinstance(t, nn.Parameter) else whole
            for t, start, size in zip(tensors, starts, sizes, strict=True)
            for whole in [memory[start : start + size].view(t.dtype).view(t.shape)]
        ]
        self.of = dict(zip(map(id, tensors), self._wholes, strict=True))
        self.copies: list[Any] = [self._copy(obj) for obj in objects]
        self._frozen = {k: None for k, t in enumerate(tensors) if isinstance(t, nn.Parameter)}  # with fingerprints
        self.write()
        ranks.barrier()

    def _modules(self) -> list[nn.Module]:
        return [module for obj in self._objects if isinstance(obj, nn.Module) for module in obj.modules()]

    def tensors(self) -> list[Tensor]:
        """Return the script's tensors as they are now. Forward passes replace buffers, and leave shards gathered."""
        found: list[Tensor] = []
        for module in self._modules():
            if is_fully_sharded(module):
                module.reshard()  # type: ignore[operator]
            found += [*module.parameters(recurse=False), *_saved_buffers(module).values()]
        return list({id(t): t for t in (*found, *(t for t in self._objects if isinstance(t, Tensor)))}.values())

    def _copy(self, obj: Any) -> Any:
        if isinstance(obj, Tensor):
            return self.of[id(obj)]
        obj = getattr(obj, "_checkpoint_wrapped_module", obj)  # state dicts leave this wrapper out
        copy = type(type(obj).__name__, (nn.Module,), {})()
        copy._parameters.update({name: self._copy(p) for name, p in obj._parameters.items() if p is not None})
        copy._buffers.update({name: self._copy(b) for name, b in _saved_buffers(obj).items()})
        copy._modules.update({name: self._copy(child) for name, child in obj._modules.items() if child is not None})
        return copy

    @torch.no_grad()
    def write(self) -> None:
        """Write this rank's shards to the copy. The leader also writes what is not sharded."""
        tensors = self.tensors()
        for k in [k for k in self._frozen if tensors[k].requires_grad]:
            del self._frozen[k]  # permanently, because a parameter that was trained once stays in the exchange
        checksums = fingerprints(local(tensors[k]) for k in self._frozen).tolist() if self._frozen else []
        unchanged = {k for (k, before), now in zip(self._frozen.items(), checksums, strict=True) if before == now}
        self._frozen = dict(zip(self._frozen, checksums, strict=True))
        for k, (t, whole) in enumerate(zip(tensors, self._wholes, strict=True)):
            if isinstance(whole, nn.Parameter):
                whole.requires_grad_(t.requires_grad)
            if k not in unchanged and (self._is_leader or is_sharded(t)):
                part_of(whole, t).copy_(local(t))

    @torch.no_grad()
    def read(self, with_frozen: bool = True) -> None:
        """Overwrite this rank's tensors with their parts of the copy."""
        wanted = (with_frozen or k not in self._frozen for k in range(len(self._wholes)))
        for t, whole in compress(zip(self.tensors(), self._wholes, strict=True), wanted):
            local(t).copy_(part_of(whole, t))


def _saved_buffers(module: nn.Module) -> dict[str, Tensor]:
    buffers = module._buffers.items()
    return {name: b for name, b in buffers if b is not None and name not in module._non_persistent_buffers_set}


def is_fully_sharded(module: nn.Module) -> bool:
    return any(kind.__name__ == "FSDPModule" for kind in type(module).__mro__)  # its module is slow to import


def is_sharded(value: object) -> bool:
    """Return whether it is a DTensor."""
    return hasattr(value, "placements")


def local(t: Any) -> Tensor:
    """Return this rank's part of a tensor."""
    part: Tensor = t.detach().to_local() if is_sharded(t) else t.detach()
    return part


def part_of(whole: Tensor, like: Any) -> Tensor:
    """Return the view of `whole` that this rank would hold if it were sharded as `like` is."""
    placements = enumerate(like.placements if is_sharded(like) else ())
    # Where tensor parallelism and FSDP2 cut the same dimension, the latter cuts last. Its placement shows that
    for axis, placement in sorted(placements, key=lambda pair: hasattr(pair[1], "split_factor")):
        if hasattr(placement, "dim"):
            mesh, length = like.device_mesh, whole.size(placement.dim)
            width = -(-length // mesh.size(axis))  # as in torch.chunk: the last shards are short, or empty
            start = min(length, width * mesh.get_local_rank(axis))
            whole = whole.narrow(placement.dim, start, min(width, length - start))
    return whole


def gathered(state: Any, keep: bool) -> Any:
    """Return a state dict with whole tensors in host memory, if this rank is to `keep` them. Collective."""

    def whole(value: Any) -> Any:
        if not is_sharded(value):
            return value
        value = value.detach().full_tensor()  # a GPU holds only one at a time
        return value.cpu() if keep else None

    return map_state(whole, state)


def sharded_like(like: Any, value: Any) -> Any:
    """Return a copy of a whole tensor: this rank's shard, if `like` is sharded and has its shape."""
    if not isinstance(value, Tensor):
        return value
    if not (is_sharded(like) and value.dim() and value.shape == like.shape):
        return value.clone()
    shard = torch.empty_like(like, dtype=value.dtype)
    local(shard).copy_(part_of(value, like))
    return shard


def sharded_state(state: dict[str, Any], optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """Undo `gathered` for an optimizer's state dict, with this optimizer's number of shards."""
    parameters = by_number(optimizer, state)
    parts = {k: map_state(partial(sharded_like, parameters.get(k)), values) for k, values in state["state"].items()}
    return state | {"state": parts}
