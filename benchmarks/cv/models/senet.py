"""SENet-18: Hu, Shen, Albanie, Sun and Wu 2017, Squeeze-and-Excitation Networks (arXiv 1709.01507).

The base network is a pre-activation ResNet-18: He, Zhang, Ren and Sun 2016, Identity Mappings (arXiv 1603.05027).

In this CIFAR form the stem is a 3x3 convolution of stride 1 without max-pooling. It is followed by BatchNorm and ReLU,
and the last sum is pooled without normalization. He et al. have it the other way round, but the known number of
parameters, 11,260,354, fits only this form.
"""

from torch import Tensor, nn

from benchmarks.cv.models.layers import Shape, SqueezeExcite, conv, norm_conv, relu, staged_network
from benchmarks.cv.models.resnet import PLAN

REDUCTION = 16  # channels per squeezed channel: r in Hu et al., Section 3.2


class PreActivationBlock(nn.Module):
    """BatchNorm and ReLU precede each convolution. A shortcut that changes the shape starts after the first pair."""

    def __init__(self, inputs: int, outputs: int, stride: int) -> None:
        super().__init__()
        self.before = nn.Sequential(nn.BatchNorm2d(inputs), relu())
        self.body = nn.Sequential(
            conv(inputs, outputs, kernel=3, stride=stride),
            norm_conv(outputs, outputs, kernel=3),
            SqueezeExcite(outputs, max(1, outputs // REDUCTION)),
        )
        changes = stride != 1 or inputs != outputs
        self.shortcut = conv(inputs, outputs, stride=stride) if changes else None

    def forward(self, x: Tensor) -> Tensor:
        activated = self.before(x)
        return self.body(activated) + (x if self.shortcut is None else self.shortcut(activated))


def senet18(shape: Shape) -> nn.Module:
    return staged_network(shape, 64, PreActivationBlock, PLAN)
