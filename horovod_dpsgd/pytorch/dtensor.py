"""Convert between a sharded tensor (DTensor), this rank's part of it, and the whole tensor."""

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, distributed


def is_sharded(value: object) -> bool:
    """Return whether it is a DTensor, whose module is slow to import."""
    return hasattr(value, "placements")


def local(value: Any) -> Any:
    """Return this rank's part of a sharded tensor, another tensor detached, and anything else as it is."""
    if not isinstance(value, Tensor):
        return value
    tensor: Any = value.detach()
    return tensor.to_local() if is_sharded(tensor) else tensor


def whole(value: Any, keep: bool) -> Any:
    """Gather a sharded tensor in host memory, if this rank is to `keep` it. Collective."""
    if not is_sharded(value):
        return value
    value = value.detach().to(value.device_mesh.device_type).full_tensor()  # shards may be offloaded to the CPU
    return value.cpu() if keep else None


def part_of(whole: Tensor, like: Any) -> Tensor:
    """Return the view of `whole` that this rank would hold if it were sharded as `like` is."""
    placements = enumerate(like.placements if is_sharded(like) else ())
    # Where tensor parallelism and FSDP2 cut the same dimension, the latter cuts last. Its placement shows that
    for axis, placement in sorted(placements, key=lambda pair: hasattr(pair[1], "split_factor")):
        if hasattr(placement, "dim"):
            mesh = like.device_mesh
            length = whole.size(placement.dim)
            width = -(-length // mesh.size(axis))  # as in torch.chunk: the last shards are short, or empty
            start = min(length, width * mesh.get_local_rank(axis))
            whole = whole.narrow(placement.dim, start, min(width, length - start))
    return whole


def local_like(like: Any, value: Any) -> Any:
    """Return this rank's part of `value` if that is the whole of a tensor like `like`, and else `local(value)`."""
    is_whole = is_sharded(like) and type(value) is Tensor and value.dim() and value.shape == like.shape
    return part_of(value, like) if is_whole else local(value)


def sharded_like(like: Any, value: Any) -> Any:
    """Return a copy of a whole tensor, or of this rank's part of one, that is sharded as `like` is if it fits."""
    value = local_like(like, value)
    if not (is_sharded(like) and isinstance(value, Tensor) and value.dim() and value.shape == local(like).shape):
        return value.clone() if isinstance(value, Tensor) else value
    shard = torch.empty_like(like, dtype=value.dtype)
    local(shard).copy_(value)
    return shard


def count_ranks(value: Any) -> int:
    """Return the number of ranks that hold parts or copies of a sharded tensor, and 1 for any other."""
    return int(value.device_mesh.size()) if is_sharded(value) else 1


def sum_over_shards(values: Tensor, parameters: Sequence[Any], sizes: Sequence[int] | None = None) -> Tensor:
    """Add up what each rank has computed from its parts of the parameters. Collective if any of them is sharded.

    Args:
        values: [..., columns], with one column for each parameter, or with as many as `sizes` says.
    """
    meshes = [getattr(p, "device_mesh", None) for p in parameters]
    for mesh in dict.fromkeys(mesh for mesh in meshes if mesh is not None):
        total = values.clone(memory_format=torch.contiguous_format)  # NCCL takes no other
        for group in mesh.get_all_groups():
            distributed.all_reduce(total, group=group)
        copies = [_count_copies(p) if own == mesh else 0 for p, own in zip(parameters, meshes, strict=True)]
        repeats = torch.tensor(sizes or [1] * len(copies), device="cpu")
        divisors = torch.tensor(copies, device="cpu").repeat_interleave(repeats).to(total.device, non_blocking=True)
        values = torch.where(divisors > 0, total / divisors, values)
    return values


def _count_copies(sharded: Any) -> int:
    """Return the number of ranks that hold the same part."""
    placements = enumerate(sharded.placements)
    return math.prod(sharded.device_mesh.size(axis) for axis, placement in placements if placement.is_replicate())
