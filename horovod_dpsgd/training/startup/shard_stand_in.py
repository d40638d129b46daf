"""Let one rank find out whether a sharded run fits its GPU, without the other ranks.

A real trial would be collective, and a rank that ran out of memory would leave the others waiting.
"""

import torch
from torch import Tensor, nn

from horovod_dpsgd.pytorch import fsdp

# Beside the current layer, FSDP2 holds the next one's all-gather, its own gradients, and two reduce-scatters
LAYERS_IN_FLIGHT = 4


def convert(model: nn.Module, shards: int, copies: int) -> list[Tensor]:
    """Move a model to the GPU such that its passes take as much memory as under FSDP2. Its weights are lost.

    All layers view one buffer, and drop their gradients at once.

    Args:
        shards: The number of ranks that would share the model.
        copies: Of its trained shards that a rank would hold, beside the weights and the gradients.

    Returns:
        Tensors that take the place of the shards and of FSDP2's buffers. Keep them during the trial.
    """
    layers = fsdp.layers(model)
    sizes = [sum(p.nbytes for p in layer.parameters()) for layer in layers]
    largest = max(sizes, default=0)
    shared = torch.zeros(largest, dtype=torch.uint8, device="cuda")
    for layer in layers:
        for p in layer.parameters():
            p.data = shared[: p.nbytes].view(p.dtype).view(p.shape)
            if p.requires_grad:
                p.register_post_accumulate_grad_hook(_drop_gradient)
    model.to("cuda")

    reserved = [shared.new_empty(LAYERS_IN_FLIGHT * largest)]
    for p in model.parameters():
        count = 2 + copies if p.requires_grad else 1
        reserved.append(shared.new_empty(count * p.nbytes // shards))
    outside_layers = sum(p.nbytes for p in model.parameters()) - sum(sizes)
    reserved.append(shared.new_empty(outside_layers))  # their reduce-scatter
    return reserved


def _drop_gradient(p: Tensor) -> None:
    p.grad = None
