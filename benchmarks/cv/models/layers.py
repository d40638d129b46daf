"""Building blocks of the CIFAR models: convolutions with BatchNorm, residuals, squeeze-and-excitation, heads.

Batch normalization: Ioffe and Szegedy 2015 (arXiv 1502.03167). Initial weights are PyTorch's defaults unless a file
says otherwise.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Annotated, Any, NamedTuple

import torch
from pydantic import Field
from torch import Tensor, nn

Activation = Callable[[], nn.Module]
Probability = Annotated[float, Field(ge=0, lt=1)]


class Shape(NamedTuple):
    """Classes, width (a factor on the numbers of channels), and images [channels, image_size, image_size]."""

    classes: int
    width: float
    image_size: int
    channels: int

    def scaled(self, channels: int, multiple: int = 4) -> int:
        """Return `channels` times the width, rounded to a positive multiple of `multiple` (for grouped layers)."""
        return multiple * max(1, math.floor(channels * self.width / multiple + 0.5))


def relu() -> nn.Module:
    # In place: the layers before it (convolution, BatchNorm, sum) do not need their outputs for the backward pass
    return nn.ReLU(inplace=True)


def conv(inputs: int, outputs: int, kernel: int = 1, stride: int = 1, groups: int = 1, bias: bool = False) -> nn.Conv2d:
    """Return a convolution that keeps the image size, or divides it by the stride, rounded up."""
    return nn.Conv2d(inputs, outputs, kernel, stride, padding=kernel // 2, groups=groups, bias=bias)


def conv_norm(
    inputs: int,
    outputs: int,
    kernel: int = 1,
    stride: int = 1,
    groups: int = 1,
    bias: bool = False,
    activation: Activation | None = relu,
) -> nn.Sequential:
    """Return convolution, BatchNorm and, unless it is None, the activation."""
    layers = [conv(inputs, outputs, kernel, stride, groups, bias), nn.BatchNorm2d(outputs)]
    return nn.Sequential(*layers, *([activation()] if activation else []))


def norm_conv(inputs: int, outputs: int, kernel: int = 1) -> nn.Sequential:
    """Return BatchNorm, ReLU and convolution: the order of pre-activation networks."""
    return nn.Sequential(nn.BatchNorm2d(inputs), relu(), conv(inputs, outputs, kernel))


def halve() -> nn.Module:
    """Return max-pooling to half the size, rounded up, so that 28 x 28 can be halved five times, as 32 x 32 can."""
    return nn.MaxPool2d(2, ceil_mode=True)


class Residual(nn.Module):
    """body(x) + shortcut(x), followed by a ReLU if `activate`."""

    def __init__(self, body: nn.Module, shortcut: nn.Module, activate: bool) -> None:
        super().__init__()
        self.body, self.shortcut = body, shortcut
        self.activation = relu() if activate else nn.Identity()

    def forward(self, x: Tensor) -> Tensor:
        return self.activation(self.body(x) + self.shortcut(x))


def shortcut(inputs: int, outputs: int, stride: int) -> nn.Module:
    """Return the identity if the shapes allow it, and otherwise a 1x1 convolution with BatchNorm."""
    if stride == 1 and inputs == outputs:
        return nn.Identity()
    return conv_norm(inputs, outputs, stride=stride, activation=None)


class SqueezeExcite(nn.Module):
    """Scales each channel by a factor in (0, 1), computed from the means of all channels: Hu et al. 2017
    (arXiv 1709.01507)."""

    def __init__(self, channels: int, squeezed: int, activation: Activation = relu) -> None:
        super().__init__()
        self.gate = nn.Sequential(
            nn.AdaptiveAvgPool2d(1),
            conv(channels, squeezed, bias=True),
            activation(),
            conv(squeezed, channels, bias=True),
            nn.Sigmoid(),
        )

    def forward(self, x: Tensor) -> Tensor:
        return x * self.gate(x)


class Concatenated(nn.ModuleList):
    """Concatenates the output channels of all branches."""

    def forward(self, x: Tensor) -> Tensor:
        return torch.cat([branch(x) for branch in self], dim=1)


def stages(block: Callable[..., nn.Module], inputs: int, plan: Iterable[tuple[Any, ...]]) -> nn.Sequential:
    """Return the blocks of all stages: for each (outputs, count, stride, ...) of the plan, `count` blocks.

    `block(inputs, outputs, stride, ...)` builds one. Only the first block of a stage has its stride and changes the
    number of channels.
    """
    blocks: list[nn.Module] = []
    for outputs, count, stride, *more in plan:
        for place in range(count):
            blocks.append(block(inputs, outputs, stride if place == 0 else 1, *more))
            inputs = outputs
    return nn.Sequential(*blocks)


def dropping(dropout: float) -> list[nn.Module]:
    """Return a dropout layer, or none for a probability of 0: it would still draw random numbers."""
    return [nn.Dropout(dropout)] if dropout else []


def pooled_head(features: int, classes: int, dropout: float = 0.0) -> nn.Sequential:
    """Return global average pooling and a linear layer: logits [B, classes] from features [B, features, H, W]."""
    return nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), *dropping(dropout), nn.Linear(features, classes))


def network(**parts: nn.Module) -> nn.Sequential:
    """Return the named parts as a sequential network."""
    return nn.Sequential(OrderedDict(parts))


def staged_network(
    shape: Shape,
    stem: int,
    block: Callable[..., nn.Module],
    plan: Iterable[tuple[Any, ...]],
    activation: Activation = relu,
    dropout: float = 0.0,
) -> nn.Sequential:
    """Return a 3x3 convolution to `stem` channels, `stages` of blocks and a pooled head. Channels are for width 1."""
    stem = shape.scaled(stem)
    plan = [(shape.scaled(outputs), *more) for outputs, *more in plan]
    return network(
        stem=conv_norm(shape.channels, stem, kernel=3, activation=activation),
        body=stages(block, stem, plan),
        head=pooled_head(plan[-1][0], shape.classes, dropout),
    )
