"""ShuffleNet with 2 or 3 groups: Zhang, Zhou, Lin and Sun 2017 (arXiv 1707.01083).

The layers are those of the paper's Table 1 at scale 1. In this CIFAR form the stem is a 1x1 convolution of stride 1
without max-pooling (a 3x3 one would exceed the known numbers of parameters), and a ReLU follows the depthwise
convolution too.
"""

from functools import partial

from torch import Tensor, nn

from benchmarks.cv.models.layers import Concatenated, Residual, Shape, conv_norm, network, pooled_head, relu, stages

STEM = 24
OUTPUTS = {2: (200, 400, 800), 3: (240, 480, 960)}  # channels of the stages, by number of groups


class Shuffle(nn.Module):
    """Permutes the channels, so that each group of the next convolution has inputs from all groups (Figure 1)."""

    def __init__(self, groups: int) -> None:
        super().__init__()
        self.groups = groups

    def forward(self, x: Tensor) -> Tensor:
        return x.unflatten(1, (self.groups, -1)).transpose(1, 2).flatten(1, 2)


def unit(inputs: int, outputs: int, stride: int, groups: int, stem: int) -> nn.Module:
    """Return a ShuffleNet unit: Figure 2 (b), and for stride 2 Figure 2 (c), which appends the pooled inputs."""
    new = outputs if stride == 1 else outputs - inputs
    inside = new // 4
    first_groups = groups if inputs > stem else 1  # no groups after the stem, which has few channels: Section 3.2
    body = nn.Sequential(
        conv_norm(inputs, inside, groups=first_groups),
        Shuffle(first_groups),
        conv_norm(inside, inside, kernel=3, stride=stride, groups=inside),
        conv_norm(inside, new, groups=groups, activation=None),
    )
    if stride == 1:
        return Residual(body, nn.Identity(), activate=True)
    return nn.Sequential(Concatenated([body, nn.AvgPool2d(3, stride, padding=1)]), relu())


def shufflenet(groups: int, shape: Shape) -> nn.Module:
    multiple = 4 * groups  # a quarter of the channels is divided into groups
    stem = shape.scaled(STEM, multiple)
    outputs = [stem]
    for channels in OUTPUTS[groups]:
        outputs.append(max(shape.scaled(channels, multiple), outputs[-1] + multiple))
    return network(
        stem=conv_norm(shape.channels, stem),
        body=stages(partial(unit, groups=groups, stem=stem), stem, zip(outputs[1:], (4, 8, 4), (2, 2, 2), strict=True)),
        head=pooled_head(outputs[-1], shape.classes),
    )
