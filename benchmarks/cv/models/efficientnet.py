"""EfficientNet-B0 in two CIFAR forms: Tan and Le 2019, Rethinking Model Scaling for CNNs (arXiv 1905.11946).

`efficientnet_b0` (3,599,686 parameters) is Table 1 of the paper with a stem of stride 1, and with a linear layer
directly on the 320 channels, without the 1x1 convolution to 1280. The first block has the expansion factor 1, and so no
expansion. Its 1,088 parameters are there but not applied, as in kuangliu/pytorch-cifar.

`efficientnet_b0_2019` (2,912,089 parameters, 11.11 MiB) is a form that was public in May 2019. It is a different
network. The paper that this project reproduces saw SSGD diverge on an EfficientNet-B0, but its variant is unknown, and
may be this one. All kernels are 3x3, ReLU replaces swish, squeeze-and-excitation follows the
block, and the first block has a 1x1 expansion although its factor is 1. The strides reduce a 32 x 32 image to 1 x 1, so
that the last BatchNorm sees one value of each image.
"""

from torch import Tensor, nn

from benchmarks.cv.models.layers import Probability, Residual, Shape, SqueezeExcite, conv_norm, shortcut, staged_network
from benchmarks.cv.models.mobilenetv2 import inverted_bottleneck

STEM = 32
# Output channels, number of blocks, stride of the first, expansion factor, kernel size
PLAN = [
    (16, 1, 1, 1, 3),
    (24, 2, 2, 6, 3),
    (40, 2, 2, 6, 5),
    (80, 3, 2, 6, 3),
    (112, 3, 1, 6, 5),
    (192, 4, 2, 6, 5),
    (320, 1, 1, 6, 3),
]
# Output channels, number of blocks, stride of the first, expansion factor
PLAN_2019 = [
    (16, 1, 2, 1),
    (24, 2, 1, 6),
    (40, 2, 2, 6),
    (80, 3, 2, 6),
    (112, 3, 1, 6),
    (192, 4, 2, 6),
    (320, 1, 2, 6),
]


class Skipped(nn.Sequential):
    """Layers that are not applied. They keep their parameters, which checkpoints have."""

    def forward(self, x: Tensor) -> Tensor:
        return x


def mbconv(inputs: int, outputs: int, stride: int, expansion: int, kernel: int) -> nn.Module:
    """Return MobileNetV2's inverted residual with squeeze-and-excitation and swish. Factor 1 skips the expansion."""
    inside = expansion * inputs
    expand = conv_norm(inputs, inside, activation=nn.SiLU)
    body = nn.Sequential(
        expand if expansion > 1 else Skipped(*expand),
        conv_norm(inside, inside, kernel, stride, groups=inside, activation=nn.SiLU),
        SqueezeExcite(inside, max(1, inputs // 4), nn.SiLU),
        conv_norm(inside, outputs, activation=None),
    )
    same_shape = stride == 1 and inputs == outputs
    return Residual(body, nn.Identity(), activate=False) if same_shape else body


def efficientnet_b0(shape: Shape, *, dropout: Probability = 0.2) -> nn.Module:
    """Return EfficientNet-B0. It has no stochastic depth.

    Args:
        dropout: The probability of dropout before the linear layer.
    """
    return staged_network(shape, STEM, mbconv, PLAN, nn.SiLU, dropout)


class Block2019(nn.Module):
    """An inverted residual followed by squeeze-and-excitation. With stride 2 its own output replaces the shortcut."""

    def __init__(self, inputs: int, outputs: int, stride: int, expansion: int) -> None:
        super().__init__()
        self.body = inverted_bottleneck(inputs, outputs, stride, expansion)
        self.gated = SqueezeExcite(outputs, max(1, outputs // 16))
        self.shortcut = shortcut(inputs, outputs, stride) if stride == 1 else None

    def forward(self, x: Tensor) -> Tensor:
        result = self.body(x)
        return self.gated(result) + (result if self.shortcut is None else self.shortcut(x))


def efficientnet_b0_2019(shape: Shape) -> nn.Module:
    return staged_network(shape, STEM, Block2019, PLAN_2019)
