"""MobileNetV2: Sandler, Howard, Zhu, Zhmoginov and Chen 2018, Inverted Residuals (arXiv 1801.04381).

The layers are those of the paper's Table 2. In this CIFAR form the stem and the stage of 24 channels have stride 1, and
the activation is ReLU instead of ReLU6. Two more differences follow from the known number of parameters: every block of
stride 1 has a shortcut, a 1x1 convolution with BatchNorm if the channels change, and the first block has a 1x1
expansion although its factor is 1.
"""

from torch import nn

from benchmarks.cv.models.layers import Residual, Shape, conv_norm, network, pooled_head, shortcut, stages

# Output channels, number of blocks, stride of the first, expansion
PLAN = [
    (16, 1, 1, 1),
    (24, 2, 1, 6),
    (32, 3, 2, 6),
    (64, 4, 2, 6),
    (96, 3, 1, 6),
    (160, 3, 2, 6),
    (320, 1, 1, 6),
]


def inverted_bottleneck(inputs: int, outputs: int, stride: int, expansion: int) -> nn.Module:
    """Return 1x1 expansion, depthwise 3x3, and 1x1 projection without activation: Figure 4 (d)."""
    inside = expansion * inputs
    return nn.Sequential(
        conv_norm(inputs, inside),
        conv_norm(inside, inside, kernel=3, stride=stride, groups=inside),
        conv_norm(inside, outputs, activation=None),
    )


def inverted_residual(inputs: int, outputs: int, stride: int, expansion: int) -> nn.Module:
    body = inverted_bottleneck(inputs, outputs, stride, expansion)
    return Residual(body, shortcut(inputs, outputs, stride), activate=False) if stride == 1 else body


def mobilenetv2(shape: Shape) -> nn.Module:
    stem = shape.scaled(32)
    features = shape.scaled(1280)
    plan = [(shape.scaled(outputs), *more) for outputs, *more in PLAN]
    return network(
        stem=conv_norm(shape.channels, stem, kernel=3),
        body=stages(inverted_residual, stem, plan),
        widen=conv_norm(plan[-1][0], features),
        head=pooled_head(features, shape.classes),
    )
