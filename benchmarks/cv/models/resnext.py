"""ResNeXt-29: Xie, Girshick, Dollar, Tu and He 2016, Aggregated Residual Transformations (arXiv 1611.05431).

The paper's CIFAR network (Section 5.3: three stages of three bottlenecks), with 2 groups of 64 channels or 32 groups
of 4. Two differences follow from the known numbers of parameters: the stem is a 1x1 convolution, not 3x3, and the
output of a bottleneck has twice as many channels as its groups, not four times as many.
"""

import math
from functools import partial

from torch import nn

from benchmarks.cv.models.layers import Residual, Shape, conv_norm, network, pooled_head, shortcut, stages

EXPANSION = 2


def bottleneck(inputs: int, outputs: int, stride: int, groups: int) -> nn.Module:
    """Return 1x1, grouped 3x3 and 1x1 convolutions with a shortcut: Figure 3 (c)."""
    inside = outputs // EXPANSION
    body = nn.Sequential(
        conv_norm(inputs, inside),
        conv_norm(inside, inside, kernel=3, stride=stride, groups=groups),
        conv_norm(inside, outputs, activation=None),
    )
    return Residual(body, shortcut(inputs, outputs, stride), activate=True)


def resnext29(groups: int, group_channels: int, shape: Shape) -> nn.Module:
    """Return ResNeXt-29.

    Args:
        group_channels: Channels of each group in the first stage. The number doubles with every stage.
    """
    stem = shape.scaled(64)
    multiple = math.lcm(groups, 4)
    inside = groups * group_channels
    outputs = [EXPANSION * shape.scaled(inside * 2**stage, multiple) for stage in range(3)]
    return network(
        stem=conv_norm(shape.channels, stem),
        body=stages(partial(bottleneck, groups=groups), stem, zip(outputs, (3, 3, 3), (1, 2, 2), strict=True)),
        head=pooled_head(outputs[-1], shape.classes),
    )
