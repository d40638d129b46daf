"""Divide a model into the units that FSDP2 gathers one at a time, and shard it."""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from horovod_dpsgd.errors import ModelError

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh


def shard(model: nn.Module, mesh: DeviceMesh, gathered_dtype: torch.dtype | None = None) -> None:
    """Shard a model in place, and move it to the mesh's device layer by layer. It does not communicate.

    With `gathered_dtype`, passes use weights of that type, but shards and their gradients stay in float32.
    Raises ModelError if FSDP2 does not take the model.
    """
    from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard  # slow to import, and new in PyTorch 2.6

    policy = MixedPrecisionPolicy()
    if gathered_dtype:  # the inputs of a layer include the angles of its positions, which should not be rounded
        policy = MixedPrecisionPolicy(gathered_dtype, torch.float32, cast_forward_inputs=False)
    try:
        for layer in layers(model):
            fully_shard(layer, mesh=mesh, mp_policy=policy)
        # The other weights stay gathered until backward, so a loss may apply the output layer outside `forward`.
        root: Any = fully_shard(model, mesh=mesh, reshard_after_forward=False, mp_policy=policy)
    except (ValueError, NotImplementedError) as error:
        raise ModelError(f"FSDP2 cannot shard this model: {error}") from error
    # Logits are often a view. That would be a problem only for a loss that changes them in place.
    warnings.filterwarnings("ignore", rf"FSDP2-wrapped module \({type(root).__name__}\) returned a view")
    if hasattr(root, "set_reduce_scatter_unused_params"):  # older releases of PyTorch lack it
        root.set_reduce_scatter_unused_params(True)  # a rank's tokens may miss one of a layer's experts


def layers(model: nn.Module) -> list[nn.Module]:
    """Return the blocks in the model's outermost lists of modules, such as the layers of a transformer.

    Tied weights must be in one unit, so a block that shares a weight with another module is left out.
    """
    uses_in_model = _count_uses(model)
    found = []
    for block in _blocks(model):
        uses = _count_uses(block)
        if uses and all(count == uses_in_model[p] for p, count in uses.items()):
            found.append(block)
    return found


def _blocks(module: nn.Module) -> Iterator[nn.Module]:
    for child in module.children():
        is_listed = isinstance(module, nn.ModuleList | nn.Sequential)
        is_callable = not isinstance(child, nn.ModuleList | nn.ModuleDict)
        # Models often read the weight of a single Linear or Embedding without calling it, which would gather nothing.
        if is_listed and is_callable and list(child.children()):
            yield child
        else:
            yield from _blocks(child)


def _count_uses(module: nn.Module) -> Counter[nn.Parameter]:
    return Counter(p for _, p in module.named_parameters(remove_duplicate=False))
