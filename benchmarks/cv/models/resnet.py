"""ResNet-18: He, Zhang, Ren and Sun 2015, Deep Residual Learning for Image Recognition (arXiv 1512.03385).

In this CIFAR form the stem is a 3x3 convolution of stride 1 without max-pooling, so that the first stage has the full
32 x 32 resolution. The rest is the ImageNet network. (The paper's CIFAR networks are different: they have three stages
of 16, 32 and 64 channels.)
"""

from torch import nn

from benchmarks.cv.models.layers import Residual, Shape, conv_norm, shortcut, staged_network

# Output channels, number of blocks, stride of the first
PLAN = [(64, 2, 1), (128, 2, 2), (256, 2, 2), (512, 2, 2)]


def basic_block(inputs: int, outputs: int, stride: int) -> nn.Module:
    """Return two 3x3 convolutions with a shortcut: Figure 5, left."""
    body = nn.Sequential(
        conv_norm(inputs, outputs, kernel=3, stride=stride), conv_norm(outputs, outputs, kernel=3, activation=None)
    )
    return Residual(body, shortcut(inputs, outputs, stride), activate=True)


def resnet18(shape: Shape) -> nn.Module:
    return staged_network(shape, 64, basic_block, PLAN)
