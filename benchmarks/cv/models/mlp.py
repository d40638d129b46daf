"""A fully connected network for small images. On MNIST it is 784-50-50-10, that of the paper's Section 2.2."""

from collections.abc import Sequence
from itertools import pairwise
from typing import Literal

import torch
from pydantic import PositiveInt
from torch import Tensor, nn

from benchmarks.cv.models.layers import Shape

ACTIVATIONS = {"relu": nn.ReLU, "tanh": nn.Tanh, "sigmoid": nn.Sigmoid}
Activation = Literal["relu", "tanh", "sigmoid"]


class FullyConnected(nn.Sequential):
    """A sequence of layers on images [B, C, H, W], or on flattened images [B, C * H * W]."""

    def forward(self, images: Tensor) -> Tensor:
        return super().forward(images.flatten(1))


def mlp(
    shape: Shape, *, hidden: Sequence[PositiveInt] = (50, 50), activation: Activation = "relu", init_scale: float = 1.0
) -> nn.Module:
    """Return a fully connected network.

    Args:
        hidden: Layer widths.
        init_scale: A factor on PyTorch's initial parameters.
    """
    inside = [shape.scaled(width, multiple=1) for width in hidden]
    layers: list[nn.Module] = []
    for inputs, outputs in pairwise([shape.channels * shape.image_size**2, *inside, shape.classes]):
        layers += [nn.Linear(inputs, outputs), ACTIVATIONS[activation]()]
    model = FullyConnected(*layers[:-1])
    with torch.no_grad():
        for p in model.parameters():
            p.mul_(init_scale)
    return model
