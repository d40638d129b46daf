"""MobileNet: Howard et al. 2017, Efficient Convolutional Neural Networks for Mobile Vision (arXiv 1704.04861).

The layers are those of the paper's Table 1. In this CIFAR form the stem has stride 1, so that a 32 x 32 image is
reduced to 2 x 2.
"""

from torch import nn

from benchmarks.cv.models.layers import Shape, conv_norm, staged_network

# Output channels, number of blocks, stride of the first
PLAN = [(64, 1, 1), (128, 2, 2), (256, 2, 2), (512, 6, 2), (1024, 2, 2)]


def depthwise_separable(inputs: int, outputs: int, stride: int) -> nn.Module:
    """Return a depthwise 3x3 convolution and a 1x1 convolution: Figure 3, right."""
    depthwise = conv_norm(inputs, inputs, kernel=3, stride=stride, groups=inputs)
    return nn.Sequential(depthwise, conv_norm(inputs, outputs))


def mobilenet(shape: Shape) -> nn.Module:
    return staged_network(shape, 32, depthwise_separable, PLAN)
